"""Runs the application's callbacks on dedicated threads, so that they cannot delay renewals."""

import inspect
import logging
import os
import queue
from collections.abc import Callable
from typing import Any

from .errors import Error, Lost
from .interrupts import reraise_interrupt
from .threads import create_thread

OnLost = Callable[[Lost], object]
OnRenewalError = Callable[[str, Error], object]

_log = logging.getLogger("redlockd")


class CallbackThread:
    """A thread that runs callbacks one at a time, or gives each its own thread if `is_concurrent`.

    Calls beyond `capacity` are dropped.
    """

    def __init__(self, name: str, capacity: float, is_concurrent: bool = False) -> None:
        self._name = name
        self._capacity = capacity
        self._is_concurrent = is_concurrent
        # The key is a process ID, because a forked child inherits this object but not its thread.
        self._queues: dict[int, queue.SimpleQueue[Any]] = {}

    def start(self) -> None:
        """Starts the thread, unless this process already has it."""
        pid = os.getpid()
        if pid not in self._queues:
            calls: queue.SimpleQueue[Any] = queue.SimpleQueue()
            self._start_thread(self._run, calls)
            if self._queues.setdefault(pid, calls) is not calls:
                calls.put(None)  # Another thread was faster.

    def put(self, callback: Callable[..., object], *arguments: object) -> None:
        """Queues a call without blocking."""
        try:
            self.start()
        except RuntimeError as error:  # No thread can start while the interpreter exits.
            reraise_interrupt(error)
            return
        calls = self._queues[os.getpid()]
        if calls.qsize() < self._capacity:
            calls.put((callback, arguments))

    def _run(self, calls: queue.SimpleQueue[Any]) -> None:
        while call := calls.get():
            try:
                if self._is_concurrent:
                    self._start_thread(self._call, *call)
                else:
                    self._call(*call)
            except RuntimeError:  # No further thread can start.
                self._call(*call)
            del call

    def _start_thread(self, function: Callable[..., None], *arguments: object) -> None:
        create_thread(f"redlockd-{self._name}", function, *arguments).start()

    def _call(self, callback: Callable[..., object], arguments: tuple[object, ...]) -> None:
        try:
            _complete(callback(*arguments))
        except Exception, SystemExit:
            _log.exception("the %s callback raised an exception", self._name)


def _complete(result: object) -> None:
    """Runs the body of an `async def` callback on an event loop of its own."""
    if inspect.iscoroutine(result):
        import asyncio  # Most synchronous programs never need this large module.

        asyncio.run(result)


# Neither a blocked log handler nor the callback of another lease may delay a loss signal.
loss_thread = CallbackThread("on_lost", float("inf"), is_concurrent=True)
_report_thread = CallbackThread("on_renewal_error", 1_000)


def report_renewal_error(hook: OnRenewalError | None, name: str, error: Error) -> None:
    """Passes a failed renewal to the application's hook and to the log, without blocking."""
    if hook is not None:
        _report_thread.put(hook, name, error)
    if _log.getEffectiveLevel() <= logging.INFO:
        _report_thread.put(_log.info, "%s: failed to renew the lease, retrying: %s", name, error)
