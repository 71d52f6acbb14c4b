"""The checks of clients and jobs on real servers. A result states only what its test prints or asserts."""

from functools import partial

from .inputs import PYTHON_KIT, RUST_KIT
from .model import Table
from .parsing import figures, find_all, totals
from .targets import ACCESS_FIXTURE, RANDOM_FAULTS, described, server_tests, target

CLIENTS = Table("clients", ("Check", "Requirement", "Passed"))

# The tests apply that page's load balancer settings.
CONFORMANCE_TESTS = (*RUST_KIT, "clients", "tests/clients", "docs/deployment.md")

_row = partial(described, CLIENTS)


def _python_migration(output: str) -> list[str]:
    stages = ("redis", "both", "redlockd")
    return [", ".join("/".join(totals(rf" in the stage {stage}: (\d+) of (\d+) passed", output)) for stage in stages)]


def _node_migration(output: str) -> list[str]:
    # Each of Node's test reporters has its own one-character prefix.
    [grants] = totals(r"(?m)^ *\S (\d+) grants$", output, 2)
    return [f"{grants} grants"]


def _jobs(output: str) -> list[str]:
    periods, restarts, outages, refused = figures(
        r"(\d+) periods, (\d+) restarts, (\d+) outages, (\d+) requests over the rate limit.*\n"
        r"periods with two runs: 0\nperiods with no run: 0",
        output,
    )
    return [f"{periods} periods, {restarts} restarts, {outages} outages, {refused} rate-limited requests"]


def _conformance(output: str) -> list[str]:
    [cases] = totals(r"\b(\d+) of \1 cases pass", output, 7)
    return [f"{cases} cases"]


def _haproxy(output: str) -> list[str]:
    find_all("leases_survive_a_partition_and_a_rolling_restart", output)
    connections = [int(count) for (count,) in find_all(r": (\d+) connections in ", output, 5)]
    return [f"{min(connections)} to {max(connections)} connections per library"]


def _failover(output: str) -> list[str]:
    find_all(r"failover::\w+_a_proxy_(?:dies|is_suspended|shutdown) \.\.\. (?!ignored)", output, 3)
    return ["All"]


def _run(output: str) -> list[str]:
    trials = len(find_all(r"trial \d+: the command ended", output))
    return [f"{trials:,} trials, {output.count('; repeating')} repeated"]


def _services(output: str) -> list[str]:
    find_all(r"Ran [1-9]\d* tests in \S+\n\nOK", output, 1)
    return ["All"]


#: The files that `clients/node/check` runs or lints, including the README's first example.
NODE_CHECK = ("clients/node", "clients/node/README.md", "tests/external/frameworks/node")

CHECKS = (
    target(
        "prove-migration",
        [*PYTHON_KIT, *NODE_CHECK, "clients/python", "tests/clients/clients.mk"],
        _row(
            "prove-migration",
            "redis-py's and RedBeat's tests in [stages](migration.md) `redis`, `both`, `redlockd`",
            _python_migration,
        ),
        _row("prove-migration", "No overlap of node-redlock workers, unless they skip `both`", _node_migration),
    ),
    target(
        "prove-jobs PERIODS=300",
        server_tests("faults/jobs.rs", ACCESS_FIXTURE),
        _row("prove-jobs", "One run per period across three regions", _jobs),
    ),
    target(
        "prove-conformance",
        CONFORMANCE_TESTS,
        _row(
            "prove-conformance",
            "The [fault table](../tests/clients/README.md#the-fault-table), for six APIs and `run`",
            _conformance,
        ),
    ),
    target(
        "prove-haproxy",
        CONFORMANCE_TESTS,
        _row("prove-haproxy", "Leases survive a partition and restarts; an outage opens few connections", _haproxy),
    ),
    target(
        "prove-failover LEASES=1000",
        server_tests("rust_client", *RANDOM_FAULTS),
        _row("prove-failover", "1,000 leases survive a killed, paused or drained proxy", _failover),
    ),
    target(
        "prove-run",
        server_tests("cli/run.rs"),
        _row("prove-run", "If the proxy pauses, the command ends before the next grant", _run),
    ),
    target(
        "prove-services",
        # The tests apply that page's ACL rules.
        [
            *PYTHON_KIT,
            "clients/python",
            "docs/operations.md",
            "tests/external/external.mk",
            "tests/external/parity",
            "tests/external/services",
        ],
        _row("prove-services", "[Imitations and compatible servers](#imitations-of-managed-services)", _services),
    ),
)
