"""The parts of `Lease` that the synchronous and asyncio clients share."""

import functools
import logging
import sys
import threading
from collections.abc import Coroutine
from typing import Any

from . import clock
from .callbacks import OnLost, loss_thread
from .engine import Engine
from .errors import CLOSED, Error, Invalid, Lost, Unavailable
from .interrupts import is_from_signal_handler
from .state import LeaseState

_log = logging.getLogger("redlockd")


class BaseLease:
    """A holder's handle on a lease. Each acquire of a reentrant lock returns its own handle."""

    _state: LeaseState

    def __init__(self, engine: Engine, state: LeaseState | None, on_lost: OnLost | None) -> None:
        """Creates a handle. This precedes the acquire, so `_abandon` can undo any part of it."""
        self._engine = engine
        self._on_lost = on_lost
        self._holder = threading.current_thread()
        self._is_released = False
        #: Whether this handle acquired the lease, instead of re-entering it.
        self._is_outermost = False
        #: Whether the release of this handle has reported a loss.
        self._was_lost = False
        #: The unreleased leases of the `Lock` whose `acquire` returned this one, with their owners.
        self._acquired: dict[Any, Any] = {}
        # The state must not refer to this object, so that it needs no cycle collection.
        self._key = object()
        if state is not None:
            self._join(state)

    def _join(self, state: LeaseState) -> None:
        self._state = state
        state.handles.add(self._key)
        if self._on_lost is not None:
            state.add_listener(self._key, functools.partial(loss_thread.put, self._on_lost))

    def _on_grant(self, state: LeaseState) -> None:
        """Starts to renew a new lease. For asyncio, this runs on the background thread."""
        state.holder, self._is_outermost = self._holder, True
        self._join(state)
        self._engine.keep(state)
        # `close` and `_abandon` set their flag before they look for the lease, so one side sees it.
        if self._is_released or self._engine.is_closed():
            self._abandon(failed=True)
            raise Unavailable(CLOSED)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} token={self.token}>"

    @property
    def name(self) -> str:
        """The lock name, or the first name of a multi-name lease."""
        return self._state.name

    @property
    def token(self) -> int | None:
        """The fencing token. Send it to the protected resource with every access.

        The token is higher than that of every earlier holder, except holders that share the lock or
        use another slot. It is `None` only if the lock was acquired with `best_effort_token`, while no
        token could be issued. That includes such a lease after `attach`.
        """
        return self._state.token

    @property
    def slot(self) -> int:
        """The zero-based index of the slot that this lease holds. See the `slots` option."""
        return self._state.slot

    @property
    def is_valid(self) -> bool:
        """Whether the lock is still held. Once false, this never becomes true again."""
        return self._state.loss is None and not self._is_released

    @property
    def valid_for(self) -> float:
        """The seconds until the lease ends if no further renewal succeeds."""
        return max(self._state.valid_until - clock.now(), 0.0)

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the lease is lost, detached or released.

        If renewals fail, the event is set `notice` seconds before the lease expires.
        """
        self._state.detect_loss()
        return self._state.lost

    def detach(self) -> str:
        """Stops renewing the lease without releasing it, and returns its secret lock ID.

        Another process must pass the ID to `attach` before the lease expires. In this process the
        lease is no longer valid, `on_lost` is called, and the end of its block does nothing.

        Raises `Lost` if the lease has already ended. Raises `Invalid` with `at_most_every`, and
        while a reentrant lock is held more than once.
        """
        self._check_convertible("detach")
        try:
            self._mark_released()
            self._state.mark_lost("it was detached")
            self._engine.forget(self._state)
            return self._state.lock_id
        except BaseException:
            self._abandon()
            raise

    def _check_convertible(self, operation: str) -> None:
        if self._state.has_min_hold:
            raise Invalid(f"{operation} would drop the at_most_every period; acquire the lock without at_most_every")
        self._raise_if_ended()
        if len(self._state.handles) > 1:
            raise Invalid(f"{operation} would also change the other reentrant holders of {self.name!r}; end them first")

    def _raise_if_lost(self) -> None:
        """Raises `Lost` after a loss, but not after the holder's own release or detach."""
        if not self._is_released:
            self._state.raise_if_lost()

    def _raise_if_ended(self) -> None:
        self._state.raise_if_lost()
        if self._is_released:
            raise Lost(self.name, "it was released")

    def _check_enterable(self) -> None:
        """Ends the handle and raises `Lost` if a block would start without the lock."""
        if not self.is_valid:
            if not self._is_released:
                self._abandon(failed=True)
            self._raise_if_ended()

    def _mark_block_open(self) -> None:
        if self._is_outermost:
            self._state.has_open_block = True
            self._record_worker()

    def _record_worker(self) -> None:
        if self._state.has_min_hold:
            self._state.worker = self._current_worker()

    def _current_worker(self) -> object:
        return threading.current_thread()

    def _begin_downgrade(self) -> Coroutine[Any, Any, None]:
        self._check_convertible("downgrade")
        # Set first, because a downgrade that fails may still take effect.
        self._state.is_shared = True
        return self._engine.manager.downgrade(self._state)

    def _mark_released(self, failed: bool = False) -> bool:
        """Ends this handle. Returns whether it was the last one. Idempotent."""
        self._is_released = True
        self._acquired.pop(self, None)
        if not hasattr(self, "_state"):
            return False
        if self._is_outermost:
            self._state.has_open_block = False
            if failed:
                self._state.min_hold_until = 0.0
        self._state.handles.discard(self._key)
        if self._state.handles:
            self._state.listeners.pop(self._key, None)
        return not self._state.handles

    def _begin_release(self, failed: bool) -> Coroutine[Any, Any, None] | None:
        """Ends this handle. Returns the coroutine that sends the release, if one is needed."""
        if self._is_released:
            return None
        if self._mark_released(failed):
            return self._engine.release(self._state)
        self._state.raise_if_lost()
        return None

    def _abandon(self, failed: bool = False) -> None:
        """Ends this handle at any stage of its acquire or release, without blocking. Idempotent."""
        if self._mark_released(failed):
            self._engine.release_in_background(self._state)

    def _on_failed_release(self, error: BaseException, failed: bool) -> None:
        """Records a loss, or completes an interrupted release in the background."""
        if isinstance(error, Lost):
            self._was_lost = True
        elif not isinstance(error, Error):
            self._abandon(failed)

    def _handle_release_error(self, error: Error, pending: BaseException | None) -> None:
        """Handles an error from the release at the end of a block, without hiding the work's."""
        if not isinstance(error, Lost):
            # Only log the error: the work either completed under the lock or raised its own.
            _log.warning("%s: failed to release the lock: %s", self.name, error)
        elif pending is None or (isinstance(pending, GeneratorExit) and not sys.is_finalizing()):
            # A generator that the program closes early has no error of its own.
            raise error
        elif not is_failure(pending):
            _log.warning("the program exits with status 0 after a loss: %s", error)


def is_failure(error: BaseException | None) -> bool:
    """Returns whether a block that ended with `error` has failed.

    `sys.exit(0)` is a success if the work calls it. From a signal handler, it cuts the work short.
    """
    if isinstance(error, SystemExit) and error.code in (0, None):
        return is_from_signal_handler(error)
    return error is not None
