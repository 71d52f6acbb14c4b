"""The record of one row. All times are seconds on the monotonic clock."""

from dataclasses import dataclass, field
from enum import StrEnum

#: The default TTL of the proxy and the client libraries, in seconds.
TTL = 10.0
#: The seconds after an outage in which redlockd need not grant locks.
RECOVERY_TIME = 3.0
#: The seconds by which the notification of an eviction may follow its effect.
MAX_NOTIFICATION_LAG = 1.0


class Kind(StrEnum):
    #: A short job on a lock that nobody else requests.
    SHORT = "short"
    #: A short job that sends one acquire without retries, as curl or a generated stub does.
    FIRST_ATTEMPT = "first-attempt"
    #: A job that holds such a lock for the whole row, which is longer than the TTL.
    LONG = "long"
    #: A long job for which the redlockd side uses `redlockd run`, and therefore a session.
    COMMAND = "command"
    #: A long job for which the redlockd side uses the Rust client.
    RUST = "rust"
    #: A short job that waits for a lock that other jobs also request.
    CONTENDED = "contended"

    # Long jobs with the other lock types, for which redis-py takes its plain lock.
    SHARED = "shared"
    MULTI_NAME = "multi-name"
    PATH = "path"
    SUBTREE = "subtree"
    SEMAPHORE = "semaphore"
    MINIMUM_HOLD = "minimum-hold"
    LONG_HOLD = "long-hold"

    @property
    def is_long(self) -> bool:
        return self not in (Kind.SHORT, Kind.FIRST_ATTEMPT, Kind.CONTENDED)


@dataclass
class Job:
    kind: Kind
    name: str
    requested_at: float
    #: `None` if the lock was not granted.
    granted_at: float | None = None
    #: The end of the work, which precedes the release, or the time of the refusal.
    stopped_at: float = 0.0
    released_at: float = 0.0
    token: int | None = None
    #: The reason for a refusal or a lost lease. `None` if the job finished.
    error: str | None = None
    #: The lease's keys on Redis, without their prefix.
    keys: tuple[str, ...] = ()

    @property
    def request(self) -> Interval:
        """The time from the request to the grant or the refusal."""
        return Interval(self.requested_at, self.stopped_at if self.granted_at is None else self.granted_at)


@dataclass(frozen=True)
class Interval:
    start: float
    end: float

    @property
    def duration(self) -> float:
        return self.end - self.start

    def overlaps(self, other: Interval) -> bool:
        return self.start < other.end and other.start < self.end


@dataclass(frozen=True)
class DataLoss:
    """The loss of all of redlockd's locks except `survivors`."""

    during: Interval
    survivors: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Eviction:
    """The eviction of one of redlockd's locks from one node."""

    at: float
    node: int
    name: str


@dataclass
class History:
    node_count: int = 1
    redis_py: list[Job] = field(default_factory=list)
    redlockd: list[Job] = field(default_factory=list)
    #: The duration of each incident, by name.
    incidents: dict[str, Interval] = field(default_factory=dict)
    #: Restarts of Redis or the proxy, flushes and failovers.
    outages: list[Interval] = field(default_factory=list)
    #: The other incidents that may fail a first attempt.
    disruptions: list[Interval] = field(default_factory=list)
    #: The times in which one node of several did not reply.
    minority_hangs: list[Interval] = field(default_factory=list)
    losses: list[DataLoss] = field(default_factory=list)
    evictions: list[Eviction] = field(default_factory=list)
    #: The times at which a node evicted one of the proxy's records, after which it looks flushed.
    record_evictions: list[float] = field(default_factory=list)
    #: Failures outside the jobs, such as a proxy that exits or an event that did not happen.
    errors: list[str] = field(default_factory=list)
