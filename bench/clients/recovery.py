#!/usr/bin/env python3
"""Measures how each lock type recovers from a Redis pause or a proxy crash under steady load."""

import argparse
import contextlib
import fnmatch
import json
import os
import signal
import subprocess
import time
from typing import NamedTuple

from servers import BenchmarkError, call_redis, find_proxy, run_benchmark, running, start_proxy, start_redis
from worker_protocol import call_worker
from workers import SOURCES

USUAL_SIZES = {"exclusive": 500, "shared": 500, "semaphore": 100, "path": 500, "multikey": 500, "hold": 500}
REDIS_OPTIONS = ("--enable-debug-command", "local", "--slowlog-log-slower-than", "1000", "--slowlog-max-len", "100000")
# Seconds for which a running script may keep Redis from returning its slow log.
BUSY_TIMEOUT = 60.0


class Row(NamedTuple):
    """A lock type, its number of leases or slots, and a fault."""

    lock_type: str
    size: int
    fault: str


ROWS = {
    f"{lock_type}-{size}-{fault}": Row(lock_type, size, fault)
    for lock_type, usual in USUAL_SIZES.items()
    for size in (usual, 10 * usual)
    for fault in ("pause", "crash")
}


class Script(NamedTuple):
    """A script call in the slow log."""

    milliseconds: float
    keys: int


class Outcome(NamedTuple):
    """The measurements of one row. The README describes them."""

    lost: int
    #: Seconds, or `None` if the row did not recover.
    recovery: float | None
    started: int
    done: int
    late_before: int
    #: `None` if every script took less than 1 ms.
    script: Script | None

    def format_cells(self) -> str:
        """Returns the table cells after the row's name."""
        recovery = "not recovered" if self.recovery is None else f"{self.recovery:.2f}"
        script = f"{self.script.milliseconds:,.1f} ({self.script.keys:,})" if self.script else "< 1"
        return f"{self.lost:,} | {recovery} | {self.done:,} of {self.started:,} | {script} | {self.late_before}"


def read_slow_log(port: int) -> str:
    """Returns the slow log as JSON. Retries while Redis refuses commands during a long script."""
    deadline = time.monotonic() + BUSY_TIMEOUT
    while True:
        reply = call_redis(port, "-2", "--quoted-json", "slowlog", "get", "-1")
        if reply.startswith("["):
            return reply
        if time.monotonic() > deadline:
            raise BenchmarkError(f"cannot read the slow log: {reply.strip()}")
        time.sleep(0.1)


def find_longest_script(slow_log: str) -> Script | None:
    """Returns the longest script call in the JSON of a slow log, or `None` if it has none."""
    scripts = [
        Script(microseconds / 1000, int(command[2]))
        for _, _, microseconds, command, *_ in json.loads(slow_log)
        if command[0].upper().startswith(("EVAL", "FCALL"))
    ]
    return max(scripts, default=None)


def control_redis(port: int, *command: str) -> None:
    """Runs a command that must return OK."""
    reply = call_redis(port, *command).strip()
    if reply != "OK":
        raise BenchmarkError(f"`{' '.join(command)}` failed: {reply}")


def measure(binary: str, row: Row, pause: float) -> Outcome:
    """Runs one row on its own servers. `pause` is in seconds."""
    with contextlib.ExitStack() as stack:
        _, port = stack.enter_context(start_redis(*REDIS_OPTIONS))
        proxy_pid, proxy = stack.enter_context(start_proxy(binary, [port], "--nodes-bootstrap", "now"))
        _, standby = stack.enter_context(start_proxy(binary, [port]))
        command = ["node", str(SOURCES / "node/recovery.mjs"), row.lock_type, str(row.size), proxy, standby]
        worker = stack.enter_context(running(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        late_before = int(call_worker("recovery", worker, "start"))

        control_redis(port, "slowlog", "reset")
        if row.fault == "pause":
            control_redis(port, "debug", "sleep", str(pause))
        else:
            os.kill(proxy_pid, signal.SIGKILL)

        report = json.loads(call_worker("recovery", worker, "observe"))
        if report["recovery"] is None:
            # Without the client's retries, Redis becomes able to return its slow log.
            worker.kill()
        script = find_longest_script(read_slow_log(port))

        if report["recovery"] is not None:
            report["lost"] = int(call_worker("recovery", worker, "release"))
        return Outcome(**report, late_before=late_before, script=script)


def parse_rows(text: str) -> list[str]:
    """Returns the names of the rows that match a comma-separated list of patterns."""
    names = []
    for pattern in text.split(","):
        matches = fnmatch.filter(ROWS, pattern)
        if not matches:
            raise argparse.ArgumentTypeError(f"no row matches {pattern!r}; choose from {', '.join(ROWS)}")
        names += matches
    return names


def main() -> None:
    """Measures the selected rows and prints their table."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Set REDLOCKD to the proxy binary.")
    parser.add_argument(
        "--rows", type=parse_rows, default="*", help="run only these rows, such as 'path-5000-pause,*-crash'"
    )
    parser.add_argument("--pause", type=float, default=2.0, help="pause Redis for this many seconds (default: 2)")
    arguments = parser.parse_args()
    if not 0 < arguments.pause <= 20:
        parser.error(f"--pause must be above 0 and at most 20, got {arguments.pause}")
    binary = find_proxy()

    print("| Row | Lost leases | Recovery, s | Jobs done | Longest script, ms (keys) | Late before |")
    print("| --- | ---: | ---: | ---: | ---: | ---: |", flush=True)
    failed = []
    for name in arguments.rows:
        try:
            outcome = measure(binary, ROWS[name], arguments.pause)
        except (BenchmarkError, subprocess.TimeoutExpired) as error:
            print(f"| {name} | | {error} | | | |", flush=True)
            failed.append(name)
            continue

        print(f"| {name} | {outcome.format_cells()} |", flush=True)
        if outcome.lost or outcome.recovery is None or outcome.done < outcome.started:
            failed.append(name)

    if failed:
        raise BenchmarkError(f"these rows lost a lease or a job, did not recover or had an error: {', '.join(failed)}")


if __name__ == "__main__":
    run_benchmark(main)
