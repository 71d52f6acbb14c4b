"""The Markdown table of a run."""

from dataclasses import dataclass, field

from . import verdict
from .first_attempts import first_attempts
from .history import History, Job

COLUMNS = (
    "First attempts failed",
    "Free locks granted",
    "Jobs finished",
    "Longest pause (s)",
    "Overlaps",
    "Falling tokens",
)


@dataclass(frozen=True)
class Result:
    name: str
    history: History
    misses: list[str]
    #: The same row with the previous release, if that was run.
    previous: History | None = None
    regressions: list[str] = field(default_factory=list)

    @property
    def failure(self) -> str | None:
        """The verdict of a row that does not pass."""
        if self.regressions:
            return "worse"
        return "miss" if self.misses else None


def format_summary(results: list[Result], seed: int) -> str:
    passed = sum(not result.failure for result in results)
    summary = f"{passed} of {len(results)} rows passed with seed {seed}."
    if worse := [result.name for result in results if result.regressions]:
        return f"{summary} Worse than with the previous release: {', '.join(worse)}."
    if results[0].previous:
        return f"{summary} No row is worse than with the previous release."
    return summary


def format_table(results: list[Result]) -> str:
    lines = [
        ["Row", *COLUMNS, "Verdict"],
        ["---", *["---:"] * len(COLUMNS), "---"],
        *map(_cells, results),
    ]
    table = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    third_side = " / the previous release" if results[0].previous else ""
    return f"Cells with several values show redis-py / redlockd{third_side}.\n\n{table}"


def _cells(result: Result) -> list[str]:
    history = result.history
    sides = [history.redis_py, history.redlockd]
    if result.previous:
        sides.append(result.previous.redlockd)

    return [
        f"`{result.name}`",
        *map(" / ".join, zip(*map(_measure, sides), strict=True)),
        str(len(verdict.falling_tokens(history.redlockd))),
        f"**{result.failure}**" if result.failure else "pass",
    ]


def _measure(jobs: list[Job]) -> list[str]:
    # Each side runs a different number of contended jobs, so the counts omit them.
    granted = verdict.grants(verdict.free_locks(jobs))
    return [
        str(sum(job.granted_at is None for job in first_attempts(jobs))),
        str(len(granted)),
        str(sum(job.error is None for _, job in granted)),
        f"{verdict.longest_pause(jobs):.1f}",
        str(len(verdict.overlaps(jobs))),
    ]
