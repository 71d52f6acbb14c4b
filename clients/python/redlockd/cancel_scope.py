"""Cancels an asyncio task when the lease that protects its work is lost."""

import asyncio
from collections.abc import Callable
from typing import Any

from .errors import Lost
from .interrupts import reraise_interrupt
from .lease import BaseLease


def current_task() -> asyncio.Task[Any]:
    """Returns the running task."""
    task = asyncio.current_task()
    assert task is not None, "a lock must be used from within an asyncio task"
    return task


def call_soon(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *arguments: object) -> None:
    """Schedules a call on a loop from any thread. Does nothing if the loop has closed."""
    try:
        loop.call_soon_threadsafe(function, *arguments)
    except RuntimeError as error:
        reraise_interrupt(error)


class CancelScope:
    """A stretch of the current task's work, from this object's creation until `exit`."""

    def __init__(self, lease: BaseLease) -> None:
        self._lease = lease
        self._task = current_task()
        self._cancelled_before = self._task.cancelling()
        self._is_active = True
        self._cause: Lost | None = None
        lease._state.add_listener(self, self._on_lost)

    def _on_lost(self, lost: Lost) -> None:
        call_soon(self._task.get_loop(), self._cancel, lost)

    def _cancel(self, lost: Lost) -> None:
        if self._is_active and not self._lease._is_released:
            self._cause = lost
            self._task.cancel()

    def exit(self, error: BaseException | None) -> Lost | None:
        """Ends the scope. Returns the `Lost` error if its cancellation alone caused `error`."""
        self._is_active = False
        self._lease._state.listeners.pop(self, None)
        if self._cause is None:
            return None
        self._task.uncancel()
        is_own = isinstance(error, asyncio.CancelledError) and self._task.cancelling() <= self._cancelled_before
        return self._cause if is_own else None
