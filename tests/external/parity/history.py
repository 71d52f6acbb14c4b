"""The record of one row. All times are seconds on the monotonic clock."""

from dataclasses import dataclass, field
from enum import Enum

#: The default TTL of the proxy and the client libraries, in seconds.
TTL = 10.0


class Kind(str, Enum):
    #: A short job on a lock that nobody else requests.
    SHORT = "short"
    #: A job that holds such a lock for the whole row, which is longer than the TTL.
    LONG = "long"
    #: A long job for which the redlockd side uses `redlockd run`, and therefore a session.
    COMMAND = "command"
    #: A short job that waits for a lock that other jobs also request.
    CONTENDED = "contended"


@dataclass
class Job:
    kind: Kind
    name: str
    requested_at: float
    #: `None` if the lock was not granted.
    granted_at: float | None = None
    #: The end of the work, which precedes the release.
    stopped_at: float = 0.0
    released_at: float = 0.0
    token: int | None = None
    #: The reason for a refusal or a lost lease. `None` if the job finished.
    error: str | None = None


@dataclass(frozen=True)
class Interval:
    start: float
    end: float

    def overlaps(self, other: "Interval") -> bool:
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
    losses: list[DataLoss] = field(default_factory=list)
    evictions: list[Eviction] = field(default_factory=list)
    #: Failures outside the jobs, such as a proxy that exits or an event that did not happen.
    errors: list[str] = field(default_factory=list)
