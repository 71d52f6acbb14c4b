"""Reads the CPU time of other processes on Linux."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple


class Process(NamedTuple):
    """The fields of /proc/PID/stat that the benchmark needs."""

    parent: int
    #: User and system time of the children that have exited and been reaped, in clock ticks.
    reaped_ticks: int


def parse_stat(stat: bytes) -> Process:
    """Parses the contents of /proc/PID/stat, whose command name can contain any character."""
    fields = stat.rpartition(b")")[2].split()
    return Process(parent=int(fields[1]), reaped_ticks=int(fields[13]) + int(fields[14]))


def list_processes() -> dict[int, Process]:
    """Returns the running processes by ID."""
    processes = {}
    for path in Path("/proc").iterdir():
        if path.name.isdigit():
            # A process can exit after it was listed.
            with contextlib.suppress(OSError):
                processes[int(path.name)] = parse_stat((path / "stat").read_bytes())
    return processes


def with_descendants(roots: Iterable[int], processes: dict[int, Process]) -> list[int]:
    """Returns the given process IDs and those of all their descendants."""
    found = list(roots)
    for parent in found:
        found.extend(pid for pid, process in processes.items() if process.parent == parent)
    return found


def own_cpu_seconds(pid: int) -> float:
    """Returns the user and system time of one process, without that of its children."""
    # This is the clock ID that clock_getcpuclockid(3) returns. The clock counts nanoseconds like
    # /proc/PID/task/*/schedstat, but also includes the threads that have exited.
    return time.clock_gettime(~pid << 3 | 2)


def cpu_seconds(roots: Iterable[int], processes: dict[int, Process]) -> float:
    """Returns the user and system time that some processes and their descendants have used."""
    pids = with_descendants(roots, processes)
    running = sum(map(own_cpu_seconds, pids))
    return running + sum(processes[pid].reaped_ticks for pid in pids) / os.sysconf("SC_CLK_TCK")
