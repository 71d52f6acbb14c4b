"""The checks that disturb real servers under load. A result states only what its test prints or asserts."""

from dataclasses import replace
from functools import partial
from pathlib import Path

from .model import Check, Row, Table
from .parsing import DURATION, figures, find_all, totals
from .targets import ACCESS_FIXTURE, RANDOM_FAULTS, SERVERS_MAKEFILE, TOPOLOGY_TESTS, described, server_tests, target

SERVERS = Table("servers", ("Check", "Scenario", "Grants", "Events", "Violations"))
RESYNC = Table(
    "resync",
    ("Locks", "Restarts", "Grants", "Overlaps", "Resync: median/max", "Median cycle", "Resyncing: median/p99/max"),
)

ROLLING_SUMMARY = r"(\d+) restarts in \d+ s: (\d+) pairs of \d+ that were due, 0 calls failed"
PERCENTILES = rf"median {DURATION}, 99 % {DURATION}, longest {DURATION}, of [1-9]\d*"
MAJORITY_SUMMARY = r"(\d+) restarts in \d+ s, (\d+) grants, "

ROLLING_TESTS = server_tests("faults/rolling", "api/session/client.rs", "cluster/groups/mod.rs")

_row = partial(described, SERVERS)


def _resync(locks: int, output: str) -> list[str]:
    restarts, grants, median, _, longest, usual_cycle, _, _, *cycles = figures(
        rf"\b{locks} locks held, (\d+) restarts, (\d+) grants, 0 overlaps\n"
        rf"the node votes again after: {PERCENTILES}\n"
        rf"cycles while all nodes vote: {PERCENTILES}\n"
        rf"cycles during a resync: {PERCENTILES}",
        output,
    )
    return [restarts, grants, "0", _series(median, longest), usual_cycle, _series(*cycles)]


def _series(*durations: str) -> str:
    """Joins formatted durations with slashes. A unit that all share appears only once."""
    numbers, units = zip(*(duration.split() for duration in durations), strict=True)
    return f"{'/'.join(numbers)} {units[0]}" if len(set(units)) == 1 else "/".join(durations)


def _majority(output: str) -> list[str]:
    restarts, grants = figures(MAJORITY_SUMMARY + "0 overlaps", output)
    _, _, overlaps = figures(MAJORITY_SUMMARY + r"([1-9]\d*) overlaps", output)
    return [grants, f"{restarts} restarts", f"0 (control: {overlaps})"]


def _rolling(output: str, *, tests: int, events: str = "restarts") -> list[str]:
    restarts, cycles = totals(ROLLING_SUMMARY, output, tests)
    return [cycles, f"{restarts} {events}", "0"]


def _upgrades(output: str) -> list[str]:
    releases = len(find_all(r"== upgrade from \w+", output))
    return _rolling(output, tests=3 * releases, events=f"restarts, {releases} releases")


def _groups(output: str) -> list[str]:
    migrations = len(find_all(r"move \d+, after \d+ s", output))
    _, cycles = figures(ROLLING_SUMMARY, output)
    return [cycles, f"{migrations:,} migrations", "0"]


def _cluster(output: str) -> list[str]:
    faults, grants = figures(r"(\d+) faults, (\d+) grants, \d+ unconfirmed releases", output)
    return [grants, f"{faults} faults", "0"]


def _counter(output: str) -> list[str]:
    tokens, losses = figures(r"(\d+) tokens over (\d+) losses of the counter, none repeated, none fell", output)
    return [tokens, f"{losses} losses", "0"]


def _tokens(output: str) -> list[str]:
    grants, counter_restarts, proxy_restarts = figures(
        r"(\d+) grants in .*; (\d+) restarts of the counter, (\d+) of proxies", output
    )
    return [grants, f"{counter_restarts}/{proxy_restarts}", "0"]


def _soak(output: str) -> list[str]:
    # A test repeats a run that had too little activity, so the number of summaries varies.
    for test in ("hold", "guarded"):
        find_all(f"{test}: Run: ", output)
    faults, grants = totals(r': Run: \{.*"faults": "(\d+)", "grants": "(\d+)"', output)
    return [grants, f"{faults} faults", "0"]


def _upgrade_check() -> Check:
    """Returns a check with one command for each release that `make prove-upgrade` lists."""
    makefile = (Path(__file__).resolve().parents[2] / SERVERS_MAKEFILE).read_text(encoding="utf-8")
    [(commits,)] = find_all(r"\$\(or \$\(FROM\),([\w ]+)\)", makefile, 1)

    compatibility_tests = server_tests("rust_client/lock_types.rs", "cli/once_per", "cli/run.rs", ACCESS_FIXTURE)
    scenario = "Three proxies with a counter server upgrade and roll back; old ACL rules with each counter"
    row = _row("prove-upgrade", scenario, _upgrades)
    check = target("prove-upgrade", [*ROLLING_TESTS, *compatibility_tests, "tools/cargo-at"], row)
    return replace(check, commands=[f"make prove-upgrade FROM={commit}" for commit in commits.split()])


CHECKS = (
    target(
        "prove-replace ROLLS=4",
        ROLLING_TESTS,
        _row(
            "prove-replace",
            "Empty servers take running nodes' addresses",
            partial(_rolling, tests=1, events="replacements"),
        ),
    ),
    target(
        "prove-rolling",
        ROLLING_TESTS,
        _row("prove-rolling", "Drained proxies and nodes restart, with each counter", partial(_rolling, tests=2)),
    ),
    _upgrade_check(),
    target(
        "prove-groups DURATION=10m",
        ROLLING_TESTS,
        _row("prove-groups", "Prefixes migrate while a node is replaced and a proxy restarts", _groups),
    ),
    target(
        "prove-cluster DURATION=10m",
        # The tests apply that page's ACL rules.
        [*TOPOLOGY_TESTS, "docs/operations.md"],
        _row("prove-cluster", "Redis Cluster fails over and moves slots", _cluster),
    ),
    target(
        "prove-restarts RESTARTS=100",
        server_tests("faults/restarts"),
        Row(RESYNC, ["10,000"], partial(_resync, 10_000)),
        Row(RESYNC, ["1,000,000"], partial(_resync, 1_000_000)),
        _row("prove-restarts", "Three of five nodes lose their data during a lease", _majority),
    ),
    target(
        "prove-counter",
        server_tests("cluster/membership/counter.rs"),
        _row("prove-counter", "The counter server is flushed, restored or replaced", _counter),
    ),
    target(
        "prove-tokens",
        server_tests("cluster/node_failures/tokens.rs"),
        _row("prove-tokens", "Restarts of a durable counter server/of proxies", _tokens),
    ),
    target(
        "soak DURATION=5m",
        server_tests(*RANDOM_FAULTS),
        _row("soak", "[Random faults](../tests/README.md#faults-on-real-servers), with each counter", _soak),
    ),
)
