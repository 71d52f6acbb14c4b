"""Sends requests to a running worker, and checks its results."""

import select
import subprocess

from cpu import CpuTime, own_cpu_seconds
from servers import BenchmarkError, Servers

# Seconds that a worker may need beyond its window, including its startup.
WORKER_TIMEOUT = 60.0


def call_worker(label: str, process: subprocess.Popen[str], request: str, seconds: float = 0) -> str:
    """Sends one line and returns the line in response. `seconds` is the expected duration."""
    assert process.stdin and process.stdout
    print(request, file=process.stdin, flush=True)
    if not select.select([process.stdout], [], [], seconds + WORKER_TIMEOUT)[0]:
        raise BenchmarkError(f"the {label} worker timed out")

    response: str = process.stdout.readline()
    if not response:
        raise BenchmarkError(f"the {label} worker failed; see its error above")
    return response


class Worker:
    """A process that runs one side. The README describes its protocol."""

    def __init__(self, side: str, process: subprocess.Popen[str], servers: Servers) -> None:
        self.grants = 0
        #: The longest acquire of the last window in seconds, or 0 if the worker does not report it.
        self.longest_wait = 0.0
        #: The CPU time per cycle of the last window.
        self.cpu = CpuTime(0, 0, 0)
        self._side = side
        self._process = process
        self._servers = servers

    def run_window(self, callers: int, names: int, seconds: float) -> float:
        """Runs and checks one window. Returns its cycles per second."""
        cpu_before = self._read_cpu_seconds()
        result = call_worker(self._side, self._process, f"{callers} {names} {round(seconds * 1000)}", seconds)
        cpu_used = [new - old for old, new in zip(cpu_before, self._read_cpu_seconds(), strict=True)]
        cycles, elapsed, *waits = map(int, result.split())
        if not cycles:
            raise BenchmarkError(f"{self._side} granted no lock in {seconds} s")
        if keys := self._servers.leftover_keys():
            raise BenchmarkError(f"{self._side} left {len(keys)} keys on the nodes, such as {keys[0]}")

        self.grants += cycles
        self.longest_wait = max(waits, default=0) / 1e9
        self.cpu = CpuTime(*(used / cycles * 1e6 for used in cpu_used))
        return cycles / elapsed * 1e9

    def _read_cpu_seconds(self) -> list[float]:
        groups = ([self._process.pid], [self._servers.proxy_pid], self._servers.redis_pids)
        return [sum(map(own_cpu_seconds, pids)) for pids in groups]
