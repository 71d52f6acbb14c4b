"""Reads the CPU time of other processes on Linux."""

import time
from typing import NamedTuple


class CpuTime(NamedTuple):
    """The CPU time of one cycle in each kind of process, in microseconds."""

    client: float
    proxy: float
    redis: float

    def format_cell(self) -> str:
        """Returns the table cell with the three parts and their sum."""
        return f"{self.client:,.0f} + {self.proxy:,.0f} + {self.redis:,.0f} = {sum(self):,.0f}"


def own_cpu_seconds(pid: int) -> float:
    """Returns the user and system time of one process, without that of its children."""
    # This is the clock ID that clock_getcpuclockid(3) returns. The clock counts nanoseconds like
    # /proc/PID/task/*/schedstat, but also includes the threads that have exited.
    return time.clock_gettime(~pid << 3 | 2)
