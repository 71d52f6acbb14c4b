"""The protocol code's I/O primitive, and the driver that runs that code on the caller's thread.

The protocol is written once, as coroutines that await only `Wait`. They do not use asyncio.
`run_blocking` serves each `Wait` with a blocking system call, and `background.Scheduler` serves
many of them at once. Neither raises an exception inside a coroutine. They cancel one by closing it,
so its cleanup cannot await anything, and must spawn a background task instead.
"""

import select
import socket
import time
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any

from . import clock
from .errors import CLOSED, Unavailable

#: Longest blocking system call in seconds. Bounds how late a caller notices `close()` or the host
#: resuming from a suspend.
POLL_INTERVAL = 0.2


class Wait:
    """Suspends a coroutine until `deadline` on the lease clock, or until a socket is ready.

    Awaiting returns the ready sockets. A wait without sockets may end early, so callers must check
    their condition again.
    """

    __slots__ = ("deadline", "is_write", "sockets")

    def __init__(self, deadline: float, sockets: Sequence[socket.socket] = (), is_write: bool = False) -> None:
        self.deadline = deadline
        self.sockets = sockets
        self.is_write = is_write

    def __await__(self) -> Generator[Wait, Sequence[socket.socket], Sequence[socket.socket]]:
        return (yield self)


async def poll_until(condition: Callable[[], object], deadline: float) -> bool:
    """Returns whether `condition` becomes true before `deadline`. Checks at least every 50 ms."""
    interval = 0.001
    while not condition():
        if clock.now() >= deadline:
            return False
        await Wait(min(clock.now() + interval, deadline))
        interval = min(2 * interval, 0.05)
    return True


def run_blocking[T](work: Coroutine[Any, Any, T], is_closed: Callable[[], bool] = bool) -> T:
    """Runs a coroutine to its end on this thread. Raises `Unavailable` once `is_closed` is true.

    An interrupt during a wait goes straight to the caller. The coroutine is only closed.
    """
    try:
        ready = None
        while True:
            ready = _block(work.send(ready), is_closed)
    except StopIteration as finished:
        result: T = finished.value
        return result
    finally:
        work.close()


def _block(wait: Wait, is_closed: Callable[[], bool]) -> Sequence[socket.socket]:
    while not is_closed():
        left = wait.deadline - clock.now()
        ready = _select(wait, POLL_INTERVAL if left > POLL_INTERVAL else max(left, 0.0))
        if ready or clock.now() >= wait.deadline:
            return ready
    raise Unavailable(CLOSED)


def _select(wait: Wait, timeout: float) -> Sequence[socket.socket]:
    # The functions are looked up on each call, because gevent may patch them after this import.
    sockets = wait.sockets
    if not sockets:
        time.sleep(timeout)
        return ()
    if not hasattr(select, "poll"):
        readers, writers = ((), sockets) if wait.is_write else (sockets, ())
        return [each for ready in select.select(readers, writers, writers, timeout) for each in ready]
    # Unlike `select`, `poll` accepts descriptors above 1,023.
    poll = select.poll()
    for each in sockets:
        poll.register(each, select.POLLOUT if wait.is_write else select.POLLIN)
    events = poll.poll(timeout * 1_000)
    if len(events) == len(sockets):
        return sockets
    descriptors = dict(events)
    return [each for each in sockets if each.fileno() in descriptors]
