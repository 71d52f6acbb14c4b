"""The lease clock. Leases expire while the host is suspended, so this clock keeps running."""

import functools
import time
from collections.abc import Callable

# CLOCK_BOOTTIME includes suspended time on Linux, as does CLOCK_MONOTONIC_RAW on macOS. Platforms
# with neither use time.monotonic, which may or may not include it.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC_RAW", None))

#: Returns the current time in seconds. Values are comparable across processes on a host.
now: Callable[[], float] = time.monotonic if _CLOCK is None else functools.partial(time.clock_gettime, _CLOCK)
