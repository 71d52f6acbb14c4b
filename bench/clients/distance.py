"""The distance rows: many workers with a distant proxy, and a local lock beside a distant group."""

import asyncio
import contextlib
import random
import statistics
import tempfile
import time

from drivers import DRIVER_TIMEOUT, build_driver, start_driver
from results import Result
from servers import BenchmarkError, find_proxy, start_redis, start_relay, start_servers

# All times are in seconds.
ROUND_TRIP, JOB_TIME = 0.2, 1.0
WARM_UP, WINDOW, WINDOWS = 6.0, 5.0, 3
DEFAULT_WORKERS = 800
# Leases that must stay valid throughout a run, which outlasts their TTL.
HELD_LEASES = 20
# A single burst takes a few milliseconds, which vary widely, so a window has the median of several.
LATENCY_WINDOWS, BURSTS_PER_WINDOW = 5, 9
# The calls of one moment. The Go client sends the first ones singly, so two would form no batch.
LOCAL_BURST, MIXED_BURST = ["bench/"] * 8, ["bench/", "bench/", "global/", "bench/", "bench/"] * 2

# The Java driver starts a thread per command, so a row would measure that instead of the client.
TITLES = {"go": "Go", "python": "Python asyncio", "node": "Node.js", "rust": "Rust"}
DEFAULT_DISTANCE_ROWS = ["distant-go", "distant-python", "groups-node", "groups-go"]
DISTANCE_ROWS = [*DEFAULT_DISTANCE_ROWS, "distant-node", "distant-rust"]


async def _count_jobs(command: list[str], proxy: str, workers: int) -> list[float]:
    """Returns the jobs per second of each window."""
    finished = 0

    async def work() -> None:
        nonlocal finished
        await asyncio.sleep(random.uniform(0, JOB_TIME + 2 * ROUND_TRIP))
        while True:
            lease = await driver.lock("bench/")
            await asyncio.sleep(JOB_TIME * random.uniform(0.9, 1.1))
            if await driver.release(lease):
                finished += 1

    async with start_driver(command, proxy) as driver:
        held = await asyncio.gather(*(driver.lock("bench/") for _ in range(HELD_LEASES)))
        tasks = [asyncio.create_task(work()) for _ in range(workers)]
        await asyncio.sleep(WARM_UP)
        rates = []
        for _ in range(WINDOWS):
            finished, started = 0, time.monotonic()
            await asyncio.sleep(WINDOW)
            rates.append(finished / (time.monotonic() - started))
        for task in tasks:
            task.cancel()
        await asyncio.gather(*map(driver.release, held))
    return rates


async def _time_local_locks(command: list[str], proxy: str) -> list[tuple[float, float]]:
    """Returns each window's milliseconds for a burst's slowest local lock: beside distant ones, and alone."""

    async def cycle(prefix: str) -> float:
        started = time.monotonic()
        lease = await driver.lock(prefix)
        elapsed = time.monotonic() - started
        await driver.release(lease)
        return elapsed * 1000

    async def burst(prefixes: list[str]) -> float:
        await asyncio.sleep(ROUND_TRIP)  # Each burst starts with idle processes.
        times = await asyncio.gather(*map(cycle, prefixes))
        return max(elapsed for elapsed, prefix in zip(times, prefixes, strict=True) if prefix in LOCAL_BURST)

    async def window() -> tuple[float, float]:
        pairs = [(await burst(MIXED_BURST), await burst(LOCAL_BURST)) for _ in range(BURSTS_PER_WINDOW)]
        return statistics.median(beside for beside, _ in pairs), statistics.median(alone for _, alone in pairs)

    async with start_driver(command, proxy) as driver:
        return [await window() for _ in range(LATENCY_WINDOWS)]


def _measure_distant_proxy(language: str, workers: int) -> Result:
    command = build_driver(language)
    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(start_servers(find_proxy(), "--nodes-timeout", "1s"))
        port = stack.enter_context(start_relay(int(servers.proxy.rpartition(":")[2]), ROUND_TRIP))
        counting = _count_jobs(command, f"http://127.0.0.1:{port}", workers)
        rates = asyncio.run(asyncio.wait_for(counting, 2 * DRIVER_TIMEOUT))
    rate, possible = statistics.median(rates), workers / (JOB_TIME + 2 * ROUND_TRIP)
    required = 0.875 if language == "go" else 0.7
    return Result(
        name=f"distant-{language}",
        title=f"{TITLES[language]}, {workers:,} workers and a distant proxy, over the possible rate",
        unit="jobs/s",
        value=rate,
        baseline=possible,
        ratio=rate / possible,
        range=(min(rates) / possible, max(rates) / possible),
        required=required,
        goal=required,
        better="higher",
    )


def _measure_distant_group(language: str) -> Result:
    command = build_driver(language)
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(start_redis())[1] for _ in range(3)]
        urls = [f"redis://127.0.0.1:{stack.enter_context(start_relay(port, ROUND_TRIP))}" for port in ports]
        config = stack.enter_context(tempfile.NamedTemporaryFile("w"))
        config.write(f'[groups.global]\nprefixes = ["global/"]\nnodes.urls = {urls}\nnodes.timeout = "1s"\n')
        config.flush()
        servers = stack.enter_context(start_servers(find_proxy(), "--config", config.name))
        pairs = asyncio.run(asyncio.wait_for(_time_local_locks(command, servers.proxy), 2 * DRIVER_TIMEOUT))
    ratios = [beside / alone for beside, alone in pairs]
    return Result(
        name=f"groups-{language}",
        title=f"{TITLES[language]}, a local lock beside a distant group, over one alone",
        unit="ms",
        value=statistics.median(beside for beside, _ in pairs),
        baseline=statistics.median(alone for _, alone in pairs),
        ratio=statistics.median(ratios),
        range=(min(ratios), max(ratios)),
        required=2,
        goal=2,
        better="lower",
    )


def run_distance_rows(names: list[str], workers: int) -> list[Result]:
    """Measures the rows and prints their table."""
    print("| Comparison | Value | Baseline | Ratio | Range | Required | Goal | Result |")
    print("| --- | ---: | ---: | ---: | --- | --- | --- | --- |", flush=True)
    results = []
    for name in names:
        kind, language = name.split("-")
        try:
            row = _measure_distant_group(language) if kind == "groups" else _measure_distant_proxy(language, workers)
        except TimeoutError:
            raise BenchmarkError(f"the driver of {name} exited or timed out; see its error above") from None
        values = f"{row.value:,.1f} {row.unit} | {row.baseline:,.1f} {row.unit}"
        print(f"| {row.title} | {values} | {row.format_comparison()} |", flush=True)
        results.append(row)
    print("\nNo call failed, and no lease was lost.")
    return results
