#!/usr/bin/env python3
"""Compares the Python client with redis-py's `Lock`, on one Redis server that is 1 ms away."""

import argparse
import contextlib
import statistics
import subprocess
from typing import NamedTuple

from servers import find_proxy, run_benchmark, running, start_servers
from worker_protocol import Worker
from workers import build_worker

SIDES = ("redlockd-wait", "redis-py")
ROUND_TRIP_MS = 1.0
WINDOWS = 3
WARM_UP_SECONDS = 0.3


class Row(NamedTuple):
    """The numbers of callers and lock names, and the length of a window."""

    callers: int
    names: int
    seconds: float


ROWS = (Row(1, 1, 1.5), Row(16, 16, 1.5), Row(16, 1, 5))


def measure(row: Row, ours: Worker, peer: Worker) -> str:
    """Runs the sides in alternating windows, and returns the row of the table."""
    for worker in (ours, peer):
        worker.run_window(row.callers, row.names, WARM_UP_SECONDS)

    rates: dict[Worker, list[float]] = {ours: [], peer: []}
    waits = {ours: 0.0, peer: 0.0}
    for window in range(WINDOWS):
        for worker in (peer, ours) if window % 2 else (ours, peer):
            rates[worker].append(worker.run_window(row.callers, row.names, row.seconds))
            waits[worker] = max(waits[worker], worker.longest_wait)

    ratios = [rate / baseline for rate, baseline in zip(rates[ours], rates[peer], strict=True)]
    return (
        f"| {row.callers} | {row.names} "
        f"| {statistics.median(rates[ours]):,.0f} | {statistics.median(rates[peer]):,.0f} "
        f"| {statistics.median(ratios):.2f} | {min(ratios):.2f}\N{EN DASH}{max(ratios):.2f} "
        f"| {waits[ours] * 1000:,.0f} | {waits[peer] * 1000:,.0f} |"
    )


def main() -> None:
    """Measures the rows and prints their table."""
    epilog = "Set REDLOCKD to the proxy binary, with redlockd-bench beside it."
    argparse.ArgumentParser(description=__doc__, epilog=epilog).parse_args()

    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(start_servers(find_proxy(), distances=(ROUND_TRIP_MS,)))
        workers = []
        for side in SIDES:
            command = [*build_worker("python", side), servers.proxy, str(servers.node_ports[0])]
            process = stack.enter_context(running(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            workers.append(Worker(side, process, servers))

        print("| Callers | Locks | Cycles/s | redis-py, cycles/s | Ratio | Range | Longest wait, ms | redis-py, ms |")
        print("| ---: | ---: | ---: | ---: | ---: | --- | ---: | ---: |", flush=True)
        for row in ROWS:
            print(measure(row, *workers), flush=True)


if __name__ == "__main__":
    run_benchmark(main)
