"""The rules that decide whether a row is worse than with the previous release.

Each version has its own servers, because one proxy would otherwise recover a node for the other.
The events of the two runs differ slightly in length, so each is measured against its own redis-py.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from . import verdict
from .first_attempts import first_attempts, refused_attempts
from .history import History


@dataclass(frozen=True)
class Cost:
    description: str
    measure: Callable[[History], float]
    #: The difference that two runs of one version can show.
    tolerance: float


def _missed_grants(history: History) -> int:
    granted, expected = verdict.compare_grants(history, is_timed=True)
    return expected - granted


def _added_pause(history: History) -> float:
    added = verdict.longest_pause(history.redlockd) - verdict.longest_pause(history.redis_py)
    # A full Redis grants a lock by chance if the script has just deleted a key. That halves the pause.
    if "noeviction" in history.incidents:
        added = max(0.0, added)
    return round(added, 1)


def _with_comparable_attempts(history: History, other: History) -> History:
    """Drops the first attempts that the other run does not count, because both of its sides failed."""
    plain, proxied = (
        {job.name for job in first_attempts(jobs) if job.granted_at is None}
        for jobs in (other.redis_py, other.redlockd)
    )
    uncounted = plain & proxied
    return replace(history, redlockd=[job for job in history.redlockd if job.name not in uncounted])


COSTS = (
    Cost("jobs ended although their keys survived", lambda history: len(verdict.ended_jobs(history)), 0),
    Cost("free locks not granted in time", _missed_grants, 2),
    Cost("first attempts refused", lambda history: len(refused_attempts(history, history.outages)), 3),
    # One connection attempt that hangs takes this long.
    Cost("seconds added to the longest pause", _added_pause, 2),
)


def find_regressions(current: History, previous: History) -> list[str]:
    """Describes each way in which the current version did worse."""
    if not previous.redlockd:
        return [f"the previous release ran no job to compare with: {previous.errors}"]

    regressions = []
    if current.errors and not previous.errors:
        regressions.append("only the previous release completed the row")
    for cost in COSTS:
        now = cost.measure(_with_comparable_attempts(current, previous))
        before = cost.measure(_with_comparable_attempts(previous, current))
        if now > before + cost.tolerance:
            regressions.append(f"{now} {cost.description}, and {before} with the previous release")
    return regressions
