"""The checks that measure a proxy on real servers under steady or heavy load."""

from functools import partial

from .inputs import LOAD_GENERATOR, PYTHON_KIT
from .model import Row, Table
from .parsing import DURATION, figures
from .targets import server_tests, target

STEADY = Table("steady", ("Nodes down", "Seconds", "Cycles/s", "Index entries", "MB", "Daily jobs kept"))
GREED = Table("greed", ("Heavy client", "Same proxy", "Control"))
PAGE = Table("page", ("Locks", "Waiters", "Complete loads", "Median", "Max", "First scan"))

#: The label of each workload that `make prove-greed` prints.
WORKLOADS = {
    "Nothing": "None",
    "Lists": "Full listings",
    "Unfinished": "Unfinished requests",
    "Waits": "Waiters for one lock",
    "Locks": "Acquires",
}


def _steady(phase: str, output: str) -> list[str]:
    rate, seconds, entries, megabytes = figures(
        rf"{phase}: (\d+) cycles/s for (\d+) s, 0 failed, up to (\d+) index entries and ([\d.]+) MB per node", output
    )
    [jobs] = figures(r"\b(\d+) of \1 daily jobs keep their periods", output)
    return [seconds, rate, entries, megabytes, f"{jobs}/{jobs}"]


def _greed(workload: str, output: str) -> list[str]:
    _, control, _, shared = figures(rf"\| {workload} \|" + rf" {DURATION} \|" * 4, output)
    return [shared, control]


def _page(output: str) -> list[str]:
    locks, waiters, complete, loads = figures(
        r"([\d,]+) (?:locks )+held, ([\d,]+) (?:clients )?waiters: (\d+) of (\d+) page loads", output
    )
    median, longest = figures(rf"within {DURATION} \(median\), {DURATION} \(longest\)", output)
    [percent] = figures(r"takes ([\d.]+) % of the time of a node", output)
    return [locks, waiters, f"{complete}/{loads}", median, longest, f"{percent} %"]


CHECKS = (
    target(
        "prove-steady",
        [*PYTHON_KIT, *LOAD_GENERATOR, "tests/deployment/steady"],
        Row(STEADY, ["0"], partial(_steady, "healthy")),
        Row(STEADY, ["1"], partial(_steady, "one node down")),
    ),
    target(
        "prove-greed",
        server_tests("api/grpc/noisy_neighbour.rs", "api/grpc/resource_limits.rs"),
        *(Row(GREED, [label], partial(_greed, workload)) for workload, label in WORKLOADS.items()),
    ),
    target("prove-page", server_tests("monitoring/status_page_load.rs"), Row(PAGE, [], _page)),
)
