"""Condenses the table of `make prove-parity` into groups of events."""

import re
from functools import partial

from .inputs import LOAD_GENERATOR, PYTHON_KIT
from .model import Check, EvidenceError, Row, Table
from .parsing import find_all, total

PAUSE = "Longest pause (s)"
COLUMNS = ("First attempts failed", "Free locks granted", "Jobs finished", PAUSE, "Overlaps")
TABLE = Table("parity", ("Events", "Runs", *COLUMNS))
RUN = r"\| `(\S+)` \|" + r" ([\d.]+ / [\d.]+) \|" * len(COLUMNS) + r" 0 \| pass \|"

#: Each group's label, and the pattern of its runs' names.
GROUPS = {
    "No event": r"one/idle",
    "Distance of 20 to 150 ms": r"one/distance-(20|60|150)ms",
    "Pauses of up to 1.5 s, throttling": r"one/(pauses-(300ms|1s|1500ms)|throttling)",
    "Pauses and commands of 2 to 3 s": r"one/(pause-3s|write-pause-2s|slow-command)",
    "A full cache that evicts keys": r"one/(volatile|allkeys)-[\w-]+",
    "A full cache with `noeviction`": r"one/noeviction",
    "`BGSAVE`, `SCRIPT FLUSH`, `CLIENT KILL`, password rotation": (
        r"one/(bgsave|script-flush|client-kill|password-rotation)"
    ),
    "`FLUSHALL`, restarts": r"one/(flushall|restart-\w+)",
    "Failovers behind DNS": r"one/failover-dns-\w+",
    "Failovers behind HAProxy": r"one/failover-haproxy-\w+",
    "Restarts of the only proxy": r"one/proxy-\w+",
    "Pairs of these events": r"one/.+\+.+",
    "Three servers: distance, pauses and a hung node": r"three/.+",
    "Redis Cluster: distance and pauses": r"cluster/.+",
    "Three servers under `resume`: full caches": r"three-resume/.+",
    "Redis Cluster under `resume`: full caches": r"cluster-resume/.+",
}


def _runs(output: str) -> list[tuple[str, ...]]:
    """Returns each run's name, followed by its cells in the order of `COLUMNS`."""
    find_all(re.escape(" | ".join(["Row", *COLUMNS])), output, 1)
    [(count,)] = find_all(r"\b(\d+) of \1 rows passed with seed 1\.", output, 1)
    runs = find_all(RUN, output, int(count))

    for name, *_ in runs:
        if sum(bool(re.fullmatch(pattern, name)) for pattern in GROUPS.values()) != 1:
            raise EvidenceError(f"the run {name} must be in exactly one group")
    return runs


def _group(pattern: str, output: str) -> list[str]:
    runs = [cells for name, *cells in _runs(output) if re.fullmatch(pattern, name)]
    if not runs:
        raise EvidenceError(f"no run matches `{pattern}`")

    cells = [str(len(runs))]
    for index, column in enumerate(COLUMNS):
        sides = zip(*(run[index].split(" / ") for run in runs), strict=True)
        cells.append("/".join(max(side, key=float) if column == PAUSE else total(side) for side in sides))
    return cells


ROWS = [Row(TABLE, [label], partial(_group, pattern)) for label, pattern in GROUPS.items()]
USES = (
    *PYTHON_KIT,
    *LOAD_GENERATOR,
    "clients/python",
    "tests/external/external.mk",
    "tests/external/parity",
    "tests/support/resolver.c",
)
CHECK = Check("parity", ["make prove-parity"], ROWS, USES, "seed 1")
