"""The releases that this process has started, by lock name.

Redis runs a release that nobody awaits before the program's next call. A release of a lease takes
longer, and one in a task of its own starts later. That call would overtake it and find the lock held.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from .. import clock
from ..coroutines import poll_until

# Seconds for which a release delays other calls. It may never end, for example in a forked child.
_MAX_DELAY = 2.0

#: The time until which the latest release of each name delays other calls.
running: dict[str, float] = {}

# The name that the current thread or task is releasing. A subclass's `do_release` may inspect that lock.
_own_name: ContextVar[str] = ContextVar("redlockd.redis_py.releases", default="")


async def track[T](name: str, release: Callable[[], Awaitable[T]]) -> T:
    """Runs `release`, and records it for that time."""
    deadline = running[name] = clock.now() + _MAX_DELAY
    previous = _own_name.get()
    try:
        _own_name.set(name)
        return await release()
    finally:
        _own_name.set(previous)  # `reset` fails if the garbage collector closes the caller.
        if running.get(name) == deadline:
            running.pop(name, None)


def is_running_elsewhere(name: str) -> bool:
    """Returns whether another thread or task is releasing a lock."""
    return name in running and name != _own_name.get()


async def wait(name: str) -> None:
    """Waits for the latest release of a lock."""
    deadline = running.get(name, 0.0)
    await poll_until(lambda: running.get(name) != deadline, deadline)
