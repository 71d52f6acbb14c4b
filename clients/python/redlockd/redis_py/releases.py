"""The releases that this process has started, by lock name.

Redis runs a release that nobody awaits before the program's next call. A release of a lease takes
longer, so that call would overtake it and find the lock held.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from .. import clock
from ..coroutines import poll_until

# Seconds for which a release delays other calls. It may never end, for example in a forked child.
_MAX_DELAY = 2.0

#: The time until which the latest release of each name delays other calls.
running: dict[str, float] = {}


@contextlib.contextmanager
def track(name: str) -> Iterator[None]:
    """Records a release for the duration of a block."""
    deadline = running[name] = clock.now() + _MAX_DELAY
    try:
        yield
    finally:
        if running.get(name) == deadline:
            running.pop(name, None)


async def wait(name: str) -> None:
    """Waits for the latest release of a lock."""
    deadline = running.get(name, 0.0)
    await poll_until(lambda: running.get(name) != deadline, deadline)
