"""The Markdown table of a run."""

from dataclasses import dataclass

from . import verdict
from .history import History, Job

COLUMNS = ("Free locks granted", "Jobs finished", "Longest pause (s)", "Overlaps", "Falling tokens")


@dataclass(frozen=True)
class Result:
    name: str
    history: History
    misses: list[str]


def format_table(results: list[Result]) -> str:
    lines = [
        ["Row", *COLUMNS, "Verdict"],
        ["---", *["---:"] * len(COLUMNS), "---"],
        *map(_cells, results),
    ]
    table = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    return f"Cells with two values show redis-py / redlockd.\n\n{table}"


def _cells(result: Result) -> list[str]:
    history = result.history
    return [
        f"`{result.name}`",
        *map(" / ".join, zip(_measure(history.redis_py), _measure(history.redlockd), strict=True)),
        str(len(verdict.falling_tokens(history.redlockd))),
        "**miss**" if result.misses else "pass",
    ]


def _measure(jobs: list[Job]) -> list[str]:
    # Each side runs a different number of contended jobs, so the counts omit them.
    granted = verdict.grants(verdict.free_locks(jobs))
    return [
        str(len(granted)),
        str(sum(job.error is None for _, job in granted)),
        f"{verdict.longest_pause(jobs):.1f}",
        str(len(verdict.overlaps(jobs))),
    ]
