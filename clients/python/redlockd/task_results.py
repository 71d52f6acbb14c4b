"""Passes the results of background tasks to asyncio.

Waking a loop is a system call that also hands over the GIL, so tasks that end together share one.
"""

import asyncio

from .background import Scheduler, Task
from .cancel_scope import call_soon

type _Route = tuple[Scheduler, asyncio.AbstractEventLoop]

# The events that wait for a shared wake-up. Only its scheduler's thread uses an entry.
_pending: dict[_Route, list[asyncio.Event]] = {}


async def result_of[R](scheduler: Scheduler, task: Task[R]) -> R:
    """Waits for a background task. Cancelling the caller does not cancel that task."""
    loop, finished = asyncio.get_running_loop(), asyncio.Event()
    task.call_when_done(lambda: _notify((scheduler, loop), finished))
    await finished.wait()
    return task.result()


def _notify(route: _Route, finished: asyncio.Event) -> None:
    scheduler, loop = route
    if not (scheduler.is_current_thread and scheduler.has_backlog):
        call_soon(loop, finished.set)
    elif route in _pending:
        _pending[route].append(finished)
    else:
        _pending[route] = [finished]
        scheduler.spawn(_flush(route))


async def _flush(route: _Route) -> None:
    _, loop = route
    # A loop discards an interrupt that arrives in a callback, so this one has none of the client's code.
    call_soon(loop, list, map(asyncio.Event.set, _pending.pop(route)))
