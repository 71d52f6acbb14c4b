"""The checks in tests/sim. All use the build of `make test-sim`."""

import re
from collections.abc import Sequence
from functools import partial

from .model import Check, Row, Table
from .parsing import figures, totals

USES = ("tests/sim", "tests/support/fake_redis", "tests/support/oracle")
SWEEP_USES = (*USES, "tests/sim/sweep")

#: docs/evidence.md states the number of runs.
SEEDS = 500
#: Fewer seeds would disable the simulation's coverage assertions (`MIN_RUNS_FOR_COVERAGE`).
CHUNK_SEEDS = 50
#: Each seed runs once with each fencing counter. The patterns reject any other number of runs.
CHUNK_RUNS = 2 * CHUNK_SEEDS

# tests/sim/random_runs.rs divides `SIM_SEEDS` by these.
SEVERE_FAULT_DIVISOR = 10
VARIANT_DIVISOR = 4

FAULTS = Table("faults", ("Fault", "Leases", "Overlaps", "Stale writes rejected", "Accepted"))
SWEEP = Table("sweep", ("Set", "Cases", "Violations"))
MUTANTS = Table("mutants", ("Detected", "Enabled"))

SUMMARY = (
    rf"\b{CHUNK_RUNS} runs, \d+ with ten grants or more; (\d+) leases, (\d+) overlaps; "
    r"\d+ writes, (\d+) stale ones refused, (\d+) taken"
)

SEVERE_FAULTS = (
    "a node restarts without its data",
    "a node restarts with half of its keys",
    "a node restarts with an old copy of its data",
    "a majority restarts without its data",
    "a node's clock steps forward by 0.1 to 20 s",
    "a node's clock steps back by 0.1 to 20 s",
    "the clocks of a majority step forward by 0.1 to 20 s",
    "somebody deletes the locks on a node",
    "somebody deletes the locks on a majority",
)

# Each entry has the check's name, its test filter and its row's label.
VARIANTS = (
    ("migrations", "holds_during_prefix_migrations", "Prefix migrations"),
    ("deployments", "holds_while_the_deployment_changes", "Failovers and changes of the stored settings"),
    ("stray", "a_stray_proxy_harms_only_itself", "A proxy with a wrong node list"),
    ("maintenance", "maintenance_keeps_the_guarantees", "Restarts and failovers under both data loss policies"),
    ("healing", "every_correct_proxy_heals", "A total data loss, a wrong address or a wrong flag"),
    ("evictions", "evictions_keep_the_guarantees", "Servers that evict keys, under both data loss policies"),
    ("quarantines", "an_ended_quarantine_exposes", "An operator who ends quarantines"),
)
SWEEPS = (
    ("sweep-leases", "sweep::guarantees", "A failure during an operation on a lease"),
    ("sweep-changes", "sweep::interrupted_changes", "An interrupted change of the node list or `max_ttl`"),
    ("sweep-callers", "sweep::simultaneous", "Simultaneous callers"),
)


def checks(first_seed: int) -> list[Check]:
    seeds = range(first_seed, first_seed + SEEDS)

    def random_check(name: str, test: str, divisor: int, rows: Sequence[Row]) -> Check:
        return Check(name, _chunks(test, seeds, divisor), rows, USES, f"seeds {seeds[0]} to {seeds[-1]}")

    summary = partial(totals, SUMMARY)
    severe_rows = [Row(FAULTS, [fault.capitalize()], partial(_severe_fault, fault)) for fault in SEVERE_FAULTS]
    faults = [
        random_check("baseline", "under_baseline_faults", 1, [Row(FAULTS, ["Baseline faults only"], summary)]),
        random_check("severe", "against_severe_faults", SEVERE_FAULT_DIVISOR, severe_rows),
    ]
    variants = [
        random_check(name, test, VARIANT_DIVISOR, [Row(FAULTS, [label], summary)]) for name, test, label in VARIANTS
    ]

    # A sweep has no chunks, because only a whole one checks the share of successful responses.
    cases = partial(figures, r"sweep: ([1-9]\d*) cases, (?:.*, )?(0) failed")
    sweeps = [
        Check(name, [_command(test, "SWEEP=all")], [Row(SWEEP, [label], cases)], SWEEP_USES)
        for name, test, label in SWEEPS
    ]

    caught = Row(MUTANTS, [], partial(figures, r"\b(\d+)/(\1) caught"))
    mutants = Check("mutants", ["make mutants"], [caught], (*SWEEP_USES, "tests/sim/mutants"))
    return [*faults, *variants, *sweeps, mutants]


def _command(test: str, variables: str) -> str:
    return f"make test-sim {variables} ARGS='{test} --nocapture'"


def _chunks(test: str, seeds: Sequence[int], divisor: int) -> list[str]:
    return [_command(test, f"SIM_FIRST={first} SIM_SEEDS={CHUNK_SEEDS * divisor}") for first in seeds[::CHUNK_SEEDS]]


def _severe_fault(fault: str, output: str) -> list[str]:
    pattern = rf"\| {re.escape(fault)} \| {CHUNK_RUNS} \|" + r" (\d+) \|" * 5
    overlapping_runs, leases, overlaps, rejected, accepted = totals(pattern, output)
    if overlaps != "0":
        overlaps += f" in {overlapping_runs} runs"
    return [leases, overlaps, rejected, accepted]
