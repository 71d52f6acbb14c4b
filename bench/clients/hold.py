"""Measures the CPU time that a client, its proxy and the Redis servers need to hold leases."""

from __future__ import annotations

import contextlib
import os
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from cpu import cpu_seconds, list_processes
from drivers import BASELINE_COMMIT, JAVA_BASELINE_COMMIT, Driver, build_driver, start_driver
from results import Result
from servers import NODE_COUNT, BenchmarkError, Servers, find_proxy, start_servers

LEASES = 1000
TTL = 10.0
RENEWAL_PERIOD = TTL / 3
# Together with the period of settling, these must last at least one TTL. A lease that was never
# renewed has then expired when the nodes are checked.
MEASURED_PERIODS = 2
REQUIRED, GOAL = 0.33, 0.1


class HoldRow(NamedTuple):
    """A comparison of one language's client and the proxy with their baseline versions."""

    title: str
    language: str
    #: How the baseline differs from the client library of the baseline commit, if it does.
    note: str = ""


HOLD_ROWS = {
    "hold-python": HoldRow("Python", "python"),
    "hold-node": HoldRow("Node.js", "node"),
    "hold-go": HoldRow("Go", "go"),
    "hold-java": HoldRow(
        "Java", "java", f"{BASELINE_COMMIT} has no Java client, so that of {JAVA_BASELINE_COMMIT} runs."
    ),
    "hold-rust": HoldRow(
        "Rust", "rust", "the same holder runs against both proxies, which renew its session's leases."
    ),
}


class Usage(NamedTuple):
    """The CPU usage of one side, in percent of a core."""

    client: float
    proxy: float
    servers: float

    def __str__(self) -> str:
        return f"{sum(self):.1f} ({self.client:.1f} + {self.proxy:.1f} + {self.servers:.1f})"


class Comparison(NamedTuple):
    """The commands that start the current and the baseline driver of a row."""

    name: str
    current: list[str]
    baseline: list[str]


def prepare_comparisons(names: list[str]) -> list[Comparison]:
    """Checks the environment and builds the drivers. Skips the Rust row if it has no holder."""
    if "hold-rust" in names and not os.environ.get("RUST_HOLDER", "").strip():
        print("skipped: hold-rust, which needs the command line of a holder in RUST_HOLDER", file=sys.stderr)
        names = [name for name in names if name != "hold-rust"]
    if names:
        find_proxy()
        _find_baseline_proxy()
    languages = {name: HOLD_ROWS[name].language for name in names}
    return [
        Comparison(name, build_driver(language, is_baseline=False), build_driver(language, is_baseline=True))
        for name, language in languages.items()
    ]


def run_comparisons(comparisons: list[Comparison]) -> list[Result]:
    """Measures the rows and the idle usage, and prints them."""
    print(f"CPU to hold {LEASES:,} leases, in % of a core (client + proxy + servers), over {BASELINE_COMMIT}:\n")
    print("| Client | CPU, % | Baseline CPU, % | Ratio | Range | Required | Goal | Result |")
    print("| --- | ---: | ---: | ---: | --- | --- | --- | --- |", flush=True)
    results = []
    for comparison in comparisons:
        title = HOLD_ROWS[comparison.name].title
        current, baseline = _hold_leases(comparison)
        results.append(summarize(comparison.name, current, baseline))
        print(f"| {title} | {_mean(current)} | {_mean(baseline)} | {results[-1].format_comparison()} |", flush=True)
    print()
    for row in (HOLD_ROWS[comparison.name] for comparison in comparisons):
        if row.note:
            print(f"{row.title}: {row.note}")
    with _start_both_sides() as sides:
        idle, idle_baseline = map(_mean, _measure([([], servers) for servers in sides]))
    print(f"Without a client, the proxy and its servers use {idle} % of a core; the baseline uses {idle_baseline} %.")
    print(f"Checked {2 * LEASES * len(results):,} leases: all were granted, held on every node and released.")
    return results


def summarize(name: str, current: list[Usage], baseline: list[Usage]) -> Result:
    """Returns the result of a row from the usage of both sides in each period."""
    ratios = [sum(ours) / sum(theirs) for ours, theirs in zip(current, baseline)]
    value, baseline_value = sum(_mean(current)), sum(_mean(baseline))
    return Result(
        name=name,
        title=f"{HOLD_ROWS[name].title}: CPU of client, proxy and servers to hold {LEASES:,} leases, "
        f"over {BASELINE_COMMIT}",
        unit="% of a core",
        value=value,
        baseline=baseline_value,
        ratio=value / baseline_value,
        range=(min(ratios), max(ratios)),
        required=REQUIRED,
        goal=GOAL,
        better="lower",
    )


def _mean(periods: list[Usage]) -> Usage:
    return Usage(*map(statistics.fmean, zip(*periods)))


def _find_baseline_proxy() -> str:
    binary = os.environ.get("REDLOCKD_BASELINE", "")
    if not os.access(binary, os.X_OK):
        problem = f"{binary} is not executable" if binary else "the hold rows need a baseline proxy"
        raise BenchmarkError(f"{problem}; set REDLOCKD_BASELINE to an optimized build of commit {BASELINE_COMMIT}")
    return binary


@contextlib.contextmanager
def _start_both_sides() -> Iterator[tuple[Servers, Servers]]:
    with start_servers(find_proxy()) as current, start_servers(_find_baseline_proxy()) as baseline:
        yield current, baseline


def _hold_leases(comparison: Comparison) -> list[list[Usage]]:
    """Holds and checks the leases of both sides at once. Returns each side's usage per period."""
    title = HOLD_ROWS[comparison.name].title
    with _start_both_sides() as (servers, baseline_servers):
        with start_driver(f"the {title} driver", comparison.current, servers.proxy) as current:
            with start_driver(f"the baseline {title} driver", comparison.baseline, baseline_servers.proxy) as baseline:
                sides = [(current, servers), (baseline, baseline_servers)]
                _acquire_leases([current, baseline])
                usage = _measure([([driver.pid], servers) for driver, servers in sides])
                for side in sides:
                    _check_held(*side)
                for side in sides:
                    _release_leases(*side)
                return usage


def _acquire_leases(drivers: list[Driver]) -> None:
    # Complete one cycle first. Otherwise the commands would pile up during a driver's startup.
    for driver in drivers:
        driver.lock(LEASES, "bench/startup", TTL)
        driver.wait()
        driver.release(LEASES)
        driver.wait()
    start = time.monotonic()
    for number in range(LEASES):
        time.sleep(max(0, start + RENEWAL_PERIOD * number / LEASES - time.monotonic()))
        for driver in drivers:
            driver.lock(number, f"bench/{number}", TTL)
    for driver in drivers:
        driver.wait()


def _measure(sides: list[tuple[list[int], Servers]]) -> list[list[Usage]]:
    """Waits one period, then returns the usage per period of each side's client IDs and servers."""
    groups = [(clients, [servers.proxy_pid], servers.redis_pids) for clients, servers in sides]
    samples = []
    for _ in range(MEASURED_PERIODS + 1):
        time.sleep(RENEWAL_PERIOD)
        processes = list_processes()
        samples.append((time.monotonic(), [[cpu_seconds(pids, processes) for pids in side] for side in groups]))
    usage: list[list[Usage]] = [[] for _ in sides]
    for (start, before), (end, after) in zip(samples, samples[1:]):
        for periods, old, new in zip(usage, before, after):
            periods.append(Usage(*(100 * (last - first) / (end - start) for first, last in zip(old, new))))
    return usage


def _check_held(driver: Driver, servers: Servers) -> None:
    driver.wait()
    copies = Counter(key[key.index("bench/") :] for key in servers.lock_keys())
    if missing := [number for number in range(LEASES) if copies[f"bench/{number}"] < NODE_COUNT]:
        raise BenchmarkError(
            f"{len(missing)} leases of {driver.label} are missing on a node, such as bench/{missing[0]}"
        )


def _release_leases(driver: Driver, servers: Servers) -> None:
    for number in range(LEASES):
        driver.release(number)
    driver.wait()
    if keys := servers.leftover_keys():
        raise BenchmarkError(f"{driver.label} left {len(keys)} keys on the nodes, such as {keys[0]}")
    driver.close()
