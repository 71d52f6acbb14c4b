"""Reads the table of `make prove-maintenance`, to which the README refers for the measured pauses."""

import re
from functools import partial

from .model import Check, Row, Table
from .parsing import find_all
from .targets import TOPOLOGY_TESTS

EVENTS = ("Clean restart", "Data loss", "Planned failover", "Unplanned failover")
COLUMNS = ("Setup", "Policy", *EVENTS)
TABLE = Table("pauses", COLUMNS, page="docs/redis-setups.md")
POLICIES = ("`wait`", "`resume`")
SETUPS = (
    "One server",
    "Sentinel",
    "Cluster, all shards",
    "Three servers, all",
    "Cluster, one shard",
    "Three servers, one",
)
EFFECTS = r" ([\d.]+ s, (?:continues|\*\*ends\*\*)) \|" * len(EVENTS)


def _effects(setup: str, policy: str, output: str) -> list[str]:
    find_all(re.escape(f"| {' | '.join(COLUMNS)} |\n"), output, 1)
    find_all(EFFECTS, output, len(ROWS))
    [cells] = find_all(re.escape(f"| {setup} | {policy} |") + EFFECTS, output, 1)
    return list(cells)


ROWS = [Row(TABLE, [setup, policy], partial(_effects, setup, policy)) for policy in POLICIES for setup in SETUPS]
CHECK = Check("pauses", ["make prove-maintenance"], ROWS, TOPOLOGY_TESTS)
