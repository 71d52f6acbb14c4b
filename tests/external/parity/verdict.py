"""The rules that decide whether a row passes."""

from collections.abc import Iterator
from itertools import combinations, pairwise

from .first_attempts import find_attempt_misses
from .history import MAX_NOTIFICATION_LAG, RECOVERY_TIME, History, Interval, Job, Kind

MIN_GRANTED_PERCENT = 99
#: The seconds after which a grant depends on the jitter of the backoff, since retries end at 10 s.
MAX_COMPARED_WAIT = 8.0
#: The seconds by which a grant may follow redis-py's. Without this limit, the clients' retries
#: would hide any refusal that lasts less than 10 s.
MAX_GRANT_LAG = 3.0
#: The seconds that an undisturbed acquire may take at the greatest distance.
MAX_ACQUIRE_TIME = 0.5


def find_misses(history: History, *, is_timed: bool = True) -> list[str]:
    """Describes each rule that the row breaks. Without `is_timed`, a late grant also counts."""
    misses = [*history.errors, *find_attempt_misses(history, is_timed=is_timed)]

    granted, expected = compare_grants(history, is_timed=is_timed)
    if expected == 0:
        misses.append("redis-py granted no free lock to compare with")
    elif granted * 100 < expected * MIN_GRANTED_PERCENT:
        misses.append(f"granted {granted} free locks in time, and redis-py {expected}")

    # Without such a grant, no token would be compared across the incidents.
    last_incident = max((incident.end for incident in history.incidents.values()), default=0.0)
    if _last_contended_grant(history.redlockd) <= last_incident < _last_contended_grant(history.redis_py):
        misses.append("stopped granting the contended locks")

    # These are too few to affect the percentage, but only they test renewals.
    for job in history.redlockd:
        if job.kind.is_long and job.granted_at is None:
            misses.append(f"did not start {job.name}: {job.error}")
            break

    if ended := ended_jobs(history):
        names = ", ".join(job.name for job in ended)
        misses.append(f"ended jobs whose keys survived ({names}): {ended[0].error}")

    for first, second in overlaps(history.redlockd):
        if _key_survived(first, history) and _key_survived(second, history):
            misses.append(f"granted {first.name} twice although its key survived")

    if fallen := falling_tokens(history.redlockd):
        misses.append(f"{len(fallen)} tokens did not increase, first {fallen[0].token} of {fallen[0].name}")
    return misses


def compare_grants(history: History, *, is_timed: bool) -> tuple[int, int]:
    """Counts the free locks that redlockd and redis-py granted outside the outages."""
    exempt = [Interval(outage.start, outage.end + RECOVERY_TIME) for outage in history.outages]
    grant_times = {job.name: at for at, job in grants(history.redlockd)}
    granted = 0
    expected = 0

    for _, job in grants(free_locks(history.redis_py)):
        request = job.request
        if request.duration > MAX_COMPARED_WAIT or any(map(request.overlaps, exempt)):
            continue

        expected += 1
        at = grant_times.get(job.name)
        if at is not None and (not is_timed or at <= _grant_deadline(request, history)):
            granted += 1
    return granted, expected


def ended_jobs(history: History) -> list[Job]:
    """Returns the jobs that redlockd ended although Redis kept their keys."""
    return [job for _, job in grants(history.redlockd) if job.error is not None and _key_survived(job, history)]


def grants(jobs: list[Job]) -> list[tuple[float, Job]]:
    """Returns the granted jobs with the times of their grants, in that order."""
    return sorted(((job.granted_at, job) for job in jobs if job.granted_at is not None), key=lambda grant: grant[0])


def free_locks(jobs: list[Job]) -> list[Job]:
    """Returns the jobs that request a free lock with retries."""
    return [job for job in jobs if job.kind not in (Kind.CONTENDED, Kind.FIRST_ATTEMPT)]


def longest_pause(jobs: list[Job]) -> float:
    """Returns the longest time in seconds in which no free lock was granted."""
    free = free_locks(jobs)
    if not free:
        return 0.0
    requests = [job.requested_at for job in free]
    times = [min(requests), *(at for at, _ in grants(free)), max(requests)]
    return max(later - earlier for earlier, later in pairwise(times))


def overlaps(jobs: list[Job]) -> list[tuple[Job, Job]]:
    """Returns the pairs of jobs that worked under one lock at the same time."""
    return [(first, second) for (_, first), (at, second) in _pairs_on_one_lock(jobs) if at < first.stopped_at]


def falling_tokens(jobs: list[Job]) -> list[Job]:
    """Returns the jobs whose token is not above that of an earlier holder of their lock."""
    fallen = []
    for (at, first), (_, second) in _pairs_on_one_lock(jobs):
        if first.token is None or second.token is None or second.token > first.token:
            continue

        # A lease can be lost and granted again before its own grant reaches the client.
        may_be_reordered = second.error is not None and second.requested_at < at and second.token != first.token
        if not may_be_reordered and second not in fallen:
            fallen.append(second)
    return fallen


def _pairs_on_one_lock(jobs: list[Job]) -> Iterator[tuple[tuple[float, Job], tuple[float, Job]]]:
    return (pair for pair in combinations(grants(jobs), 2) if pair[0][1].name == pair[1][1].name)


def _grant_deadline(reference: Interval, history: History) -> float:
    """Returns the latest time for a grant that redis-py made during `reference`."""
    # An incident can start after redis-py's grant, while redlockd's request is still in flight.
    interruptions = [
        incident.end
        for incident in (*history.incidents.values(), *history.outages)
        if reference.start - MAX_ACQUIRE_TIME < incident.start < reference.end + MAX_ACQUIRE_TIME
    ]
    return max([reference.end, *interruptions]) + MAX_GRANT_LAG


def _last_contended_grant(jobs: list[Job]) -> float:
    return max((at for at, job in grants(jobs) if job.kind is Kind.CONTENDED), default=0.0)


def _key_survived(job: Job, history: History) -> bool:
    """Returns false only if Redis lost one of the keys. A key that expired or was released has survived."""
    lifetime = Interval(job.requested_at, job.released_at)
    for loss in history.losses:
        # The surviving key of a contended lock may be that of its previous holder.
        if loss.during.overlaps(lifetime) and (not loss.survivors.issuperset(job.keys) or job.kind is Kind.CONTENDED):
            return False

    evicting_nodes = {
        eviction.node
        for eviction in history.evictions
        if eviction.name in job.keys and lifetime.start <= eviction.at <= lifetime.end + MAX_NOTIFICATION_LAG
    }
    return len(evicting_nodes) * 2 < history.node_count
