"""Reads the CPU time of other processes on Linux."""

import time


def own_cpu_seconds(pid: int) -> float:
    """Returns the user and system time of one process, without that of its children."""
    # This is the clock ID that clock_getcpuclockid(3) returns. The clock counts nanoseconds like
    # /proc/PID/task/*/schedstat, but also includes the threads that have exited.
    return time.clock_gettime(~pid << 3 | 2)
