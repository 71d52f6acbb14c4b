"""The rules for acquires without retries."""

from collections.abc import Iterator
from statistics import median

from .history import MAX_NOTIFICATION_LAG, RECOVERY_TIME, History, Interval, Job, Kind

#: The longest pause of Redis, in seconds, that must fail no first attempt.
MAX_HARMLESS_PAUSE = 1.5
#: The seconds by which a first attempt may be slower while one node hangs. This is half of the
#: node timeout, so an acquire that waits for that node exceeds it.
MAX_SLOWDOWN = 0.25


def find_attempt_misses(history: History, *, is_timed: bool) -> Iterator[str]:
    exempt = history.outages + history.disruptions
    if not is_timed:
        # A busy machine causes longer pauses of its own.
        requests = (job.request for pair in _pairs(history) for job in pair)
        exempt += [request for request in requests if request.duration > MAX_HARMLESS_PAUSE]

    if refused := refused_attempts(history, exempt):
        yield f"refused {len(refused)} first attempts, first {refused[0].name}: {refused[0].error}"
    if is_timed and (slowed := _slowed_by_a_hung_node(history)):
        yield f"a hung node slowed {len(slowed)} first attempts, first {slowed[0].name}"


def refused_attempts(history: History, exempt: list[Interval]) -> list[Job]:
    """Returns the first attempts that only redlockd refused, except in and soon after `exempt`."""
    evictions = [Interval(at - MAX_NOTIFICATION_LAG, at) for at in history.record_evictions]
    recoveries = [Interval(interval.start, interval.end + RECOVERY_TIME) for interval in exempt + evictions]

    refused = [job for plain, job in _pairs(history) if plain.granted_at is not None and job.granted_at is None]
    return [job for job in refused if not any(map(job.request.overlaps, recoveries))]


def first_attempts(jobs: list[Job]) -> list[Job]:
    return [job for job in jobs if job.kind is Kind.FIRST_ATTEMPT]


def _slowed_by_a_hung_node(history: History) -> list[Job]:
    during_hang = []
    usual_lags = []
    for plain, job in _pairs(history):
        lag = job.request.duration - plain.request.duration
        if any(map(job.request.overlaps, history.minority_hangs)):
            during_hang.append((job, lag))
        else:
            usual_lags.append(lag)

    limit = median(usual_lags or [0.0]) + MAX_SLOWDOWN
    return [job for job, lag in during_hang if lag > limit]


def _pairs(history: History) -> list[tuple[Job, Job]]:
    """Returns each first attempt of redis-py with the simultaneous one of redlockd."""
    plain = {job.name: job for job in history.redis_py}
    return [(plain[job.name], job) for job in first_attempts(history.redlockd) if job.name in plain]
