"""The checks on real servers. A result states only what its test prints or asserts."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from .model import Check, Row, Table
from .parsing import DURATION, figures, find_all, totals

MAKEFILE = Path(__file__).resolve().parents[2] / "tests/servers/servers.mk"

ROLLING_SUMMARY = r"(\d+) restarts in \d+ s: (\d+) pairs of \d+ that were due, 0 calls failed"
PERCENTILES = rf"median {DURATION}, 99 % {DURATION}, longest {DURATION}, of [1-9]\d*"


def _resync(locks: int, output: str) -> str:
    restarts, grants, median, _, longest, usual_cycle, _, _, cycle, slow_cycle, longest_cycle = figures(
        rf"\b{locks} locks held, (\d+) restarts, (\d+) grants, 0 overlaps\n"
        rf"the node votes again after: {PERCENTILES}\n"
        rf"cycles while all nodes vote: {PERCENTILES}\n"
        rf"cycles during a resync: {PERCENTILES}",
        output,
    )
    return (
        f"No overlap in {grants} grants and {restarts} restarts, with {locks:,} locks held. "
        f"A node voted again after a median of {median}, and at most {longest}. "
        f"Meanwhile the median cycle took {cycle} instead of {usual_cycle} "
        f"(99th percentile {slow_cycle}, maximum {longest_cycle})."
    )


def _majority(output: str) -> str:
    summary = r"(\d+) restarts in \d+ s, (\d+) grants, "
    restarts, grants = figures(summary + "0 overlaps", output)
    _, _, overlaps = figures(summary + r"([1-9]\d*) overlaps", output)
    return (
        f"No overlap in {grants} grants and {restarts} node restarts. "
        f"Overlaps with a quarter of the quarantine: {overlaps}."
    )


def _rolling(output: str, *, tests: int, events: str = "restarts") -> str:
    restarts, cycles = totals(ROLLING_SUMMARY, output, tests)
    return f"No overlap, failed request or lost lease in {cycles} cycles and {restarts} {events}."


def _upgrades(output: str) -> str:
    releases = find_all(r"== upgrade from \w+", output)
    return _rolling(output, tests=3 * len(releases))


def _steady(phase: str, output: str) -> str:
    rate, seconds, entries, megabytes = figures(
        rf"{phase}: (\d+) cycles/s for (\d+) s, 0 failed, up to (\d+) index entries and ([\d.]+) MB per node", output
    )
    [jobs] = figures(r"\b(\d+) of \1 daily jobs keep their periods", output)
    return (
        f"No cycle failed in {seconds} s at {rate} per second. A node had up to {entries} hold index entries "
        f"and used up to {megabytes} MB. All {jobs} daily jobs kept their periods."
    )


def _python_migration(output: str) -> str:
    stages = []
    for stage in ("redis", "both", "redlockd"):
        passed, tests = totals(rf" in the stage {stage}: (\d+) of (\d+) passed", output)
        stages.append(f"{passed} of {tests} in `{stage}`")
    return (
        f"No overlap. Of the libraries' tests, {', '.join(stages)} passed. "
        "The others are [known differences](../clients/python/tests/migration/upstream_failures.txt)."
    )


def _node_migration(output: str) -> str:
    # Each of Node's test reporters has its own one-character prefix.
    [grants] = totals(r"(?m)^ *\S (\d+) grants$", output, 2)
    return f"No overlap in {grants} grants. Workers overlapped if they skipped the stage `both`."


def _groups(output: str) -> str:
    migrations = len(find_all(r"move \d+, after \d+ s", output))
    _, cycles = figures(ROLLING_SUMMARY, output)
    return f"No overlap, failed request, lost lease or lower token in {cycles} cycles and {migrations:,} migrations."


def _jobs(output: str) -> str:
    periods, restarts, outages, refused = figures(
        r"(\d+) periods, (\d+) restarts, (\d+) outages, (\d+) requests over the rate limit.*\n"
        r"periods with two runs: 0\nperiods with no run: 0",
        output,
    )
    return (
        f"The job ran exactly once in each of {periods} periods, "
        f"with {restarts} restarts, {outages} outages and {refused} requests over the rate limit."
    )


def _conformance(output: str) -> str:
    [cases] = totals(r"\b(\d+) of \1 cases pass", output, 7)
    return f"All {cases} cases pass."


def _haproxy(output: str) -> str:
    find_all("leases_survive_a_partition_and_a_rolling_restart", output)
    connections = [int(count) for (count,) in find_all(r": (\d+) connections in ", output, 5)]
    return (
        "No lease was lost. In an outage of all proxies, "
        f"each library opened {min(connections)} to {max(connections)} connections."
    )


def _cluster(output: str) -> str:
    faults, grants = figures(r"(\d+) faults, (\d+) grants, \d+ unconfirmed releases", output)
    return f"No overlap, lower token, lost lease or lost long hold in {grants} grants and {faults} faults."


def _counter(output: str) -> str:
    tokens, losses = figures(r"(\d+) tokens over (\d+) losses of the counter, none repeated, none fell", output)
    return f"None of {tokens} tokens repeated or decreased in {losses} data losses."


def _tokens(output: str) -> str:
    grants, counter_restarts, proxy_restarts = figures(
        r"(\d+) grants in .*; (\d+) restarts of the counter, (\d+) of proxies", output
    )
    return (
        f"No token repeated or decreased in {grants} grants, "
        f"with {counter_restarts} restarts of the counter server and {proxy_restarts} of proxies."
    )


def _failover(output: str) -> str:
    find_all(r"failover::\w+_a_proxy_(?:dies|is_suspended|shutdown) \.\.\. (?!ignored)", output, 3)
    return "Another proxy adopted every lease each time."


def _run(output: str) -> str:
    trials = len(find_all(r"trial \d+: the command ended", output))
    return (
        f"In {trials:,} trials, the command was terminated before another client could acquire the lock. "
        f"Late trials that were repeated: {output.count('; repeating')}."
    )


def _greed(output: str) -> str:
    workloads = {
        "Nothing": "alone",
        "Lists": "beside listings of all locks",
        "Unfinished": "beside unfinished requests",
        "Waits": "beside waiters for one lock",
        "Locks": "beside concurrent acquires",
    }
    parts = []
    for workload, situation in workloads.items():
        _, control, _, shared = figures(rf"\| {workload} \|" + rf" {DURATION} \|" * 4, output)
        parts.append(f"{shared} {situation} (control: {control})")
    return f"The light client's 99th percentile cycle took {', '.join(parts)}."


def _page(output: str) -> str:
    locks, waiters, complete, loads = figures(
        r"([\d,]+) (?:locks )+held, ([\d,]+) (?:clients )?waiters: (\d+) of (\d+) page loads", output
    )
    median, longest = figures(rf"within {DURATION} \(median\), {DURATION} \(longest\)", output)
    [percent] = figures(r"takes ([\d.]+) % of the time of a node", output)
    return (
        f"With {locks} locks held, {complete} of {loads} page loads counted all {waiters} waiters. "
        f"They took a median of {median} and at most {longest}. "
        f"The first scan used {percent} % of the busiest node's time."
    )


def _soak(output: str) -> str:
    # A test repeats a run that had too little activity, so the number of summaries varies.
    for test in ("hold", "guarded"):
        find_all(f"{test}: Run: ", output)
    faults, grants = totals(r': Run: \{.*"faults": "(\d+)", "grants": "(\d+)"', output)
    return f"No violation in {grants} grants and {faults} faults."


def _services(output: str) -> str:
    find_all(r"Ran [1-9]\d* tests in \S+\n\nOK", output, 1)
    return "No test failed."


def _check(arguments: str, *rows: tuple[str, Callable[[str], str]]) -> Check:
    """Returns the check that runs `make ARGUMENTS`. Each row has a scenario and the parser of its result."""
    command = f"make {arguments}"

    def create_row(scenario: str, result: Callable[[str], str]) -> Row:
        return Row([f"`{command}`", scenario], lambda output: [result(output)])

    return Check(arguments.split()[0].removeprefix("prove-"), [command], [create_row(*row) for row in rows])


def _upgrade_check() -> Check:
    """Returns a check with one command for each release that `make prove-upgrade` lists."""
    [(commits,)] = find_all(r"\$\(or \$\(FROM\),([\w ]+)\)", MAKEFILE.read_text(encoding="utf-8"), 1)
    commands = [f"make prove-upgrade FROM={commit}" for commit in commits.split()]
    scenario = (
        f"Three proxies with a counter server are upgraded in turn from each of the {len(commands)} earlier releases "
        "and rolled back, under load. "
        "This is repeated with only the old version's documented ACL rules, for both fencing counters."
    )
    return replace(_check("prove-upgrade", (scenario, _upgrades)), commands=commands)


CHECKS = (
    _check(
        "prove-restarts RESTARTS=100",
        ("Five nodes without persistence are killed and restarted in turn.", partial(_resync, 10_000)),
        ("The same, with many more locks.", partial(_resync, 1_000_000)),
        ("Three of five nodes repeatedly lose their data within one lease's lifetime.", _majority),
    ),
    _check(
        "prove-replace ROLLS=4",
        (
            "Empty servers replace the nodes at the same addresses, under load. The old servers keep running.",
            partial(_rolling, tests=1, events="replacements"),
        ),
    ),
    _check(
        "prove-rolling",
        (
            "Drained proxies and then the nodes restart in turn, under load. "
            "Each fencing counter has half of the restarts.",
            partial(_rolling, tests=2),
        ),
    ),
    _upgrade_check(),
    _check(
        "prove-steady",
        (
            "Each cycle locks a new name with a timeout of one hour, on three nodes that are 1 ms away.",
            partial(_steady, "healthy"),
        ),
        ("The same, with one node down.", partial(_steady, "one node down")),
    ),
    _check(
        "prove-migration",
        (
            "Workers that use redis-py go through the [stages](migration.md) and back, on one Redis and on a "
            "Redis Cluster. Tests of redis-py and RedBeat run in each stage, with up to three attempts each.",
            _python_migration,
        ),
        ("Workers that use node-redlock go through the same stages.", _node_migration),
    ),
    _check(
        "prove-jobs PERIODS=300",
        ("`redlockd run` starts in three simulated regions, with `--at-most-every` or `--once-per`.", _jobs),
    ),
    _check(
        "prove-conformance",
        (
            "Six client APIs and `redlockd run` run the [fault table](../tests/clients/README.md#the-fault-table).",
            _conformance,
        ),
    ),
    _check(
        "prove-haproxy",
        ("Every client uses one HAProxy address in TCP mode, through a partition and rolling restarts.", _haproxy),
    ),
    _check(
        "prove-groups DURATION=10m",
        ("Prefixes migrate under load. During each migration, one node is replaced and one proxy restarts.", _groups),
    ),
    _check(
        "prove-cluster DURATION=10m",
        ("All lock types run on a Redis Cluster, through failovers, killed primaries and slot moves.", _cluster),
    ),
    _check("prove-counter", ("The counter server is flushed, restored from an old snapshot or replaced.", _counter)),
    _check("prove-tokens", ("Proxies and a counter server that persists every write restart under load.", _tokens)),
    _check(
        "prove-failover LEASES=1000",
        ("The proxy of a Rust client is killed, paused or stopped gracefully.", _failover),
    ),
    _check(
        "prove-run",
        (
            "The proxy of a `redlockd run` is paused at a random moment. A late trial is repeated only if "
            "the whole machine paused for longer than the time between SIGKILL and the lease's expiry.",
            _run,
        ),
    ),
    _check(
        "prove-greed",
        (
            "A heavy client sends as many requests as it can to a light client's proxy. "
            "As a control, it uses its own proxy and nodes on the same machine.",
            _greed,
        ),
    ),
    _check("prove-page", ("A release build serves the status page, with waiters at two proxies.", _page)),
    _check(
        "prove-services",
        ("Two proxies use each [imitation and compatible server](#imitations-of-managed-services).", _services),
    ),
    _check(
        "soak DURATION=5m",
        (
            "All lock types run under [random faults](../tests/README.md#faults-on-real-servers), "
            "with one node group for each fencing counter.",
            _soak,
        ),
    ),
)
TABLE = Table(
    "servers",
    ["Command", "Scenario", "Result"],
    CHECKS,
    "The proxies use the default fencing counter, unless the row mentions a counter.",
)
