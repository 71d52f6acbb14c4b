"""The parts of `Lease` that the synchronous and asyncio clients share."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from collections.abc import Coroutine
from typing import Any

from . import clock
from .callbacks import OnLost, loss_thread
from .engine import Engine
from .errors import Error, Invalid, Lost
from .state import LeaseState

_log = logging.getLogger("redlockd")


class BaseLease:
    """A holder's handle on a lease. Each acquire of a reentrant lock returns its own handle."""

    def __init__(self, engine: Engine, state: LeaseState, on_lost: OnLost | None) -> None:
        self._engine = engine
        self._state = state
        self._is_released = False
        #: The unreleased leases of the `Lock` whose `acquire` returned this one, with their owners.
        self._acquired: dict[Any, Any] = {}
        # The state must not refer to this object, so that it needs no cycle collection.
        self._key = object()
        state.handles.add(self._key)
        if on_lost is not None:
            state.add_listener(self._key, functools.partial(loss_thread.put, on_lost))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} token={self.token}>"

    @property
    def name(self) -> str:
        """The lock name, or the first name of a multi-key lease."""
        return self._state.name

    @property
    def token(self) -> int:
        """The fencing token. Send it to the protected resource with every write.

        The token is higher than that of every earlier holder, except holders that share the lock or
        use another slot.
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

        Raises `Lost` if the lease has already ended, and `Invalid` with `at_most_every`.
        """
        self._check_convertible("detach")
        self._mark_released()
        self._state.mark_lost("it was detached")
        self._engine.forget(self._state)
        return self._state.lock_id

    def _check_convertible(self, operation: str) -> None:
        if self._state.has_min_hold:
            raise Invalid(f"{operation} would drop the at_most_every period; acquire the lock without at_most_every")
        self._raise_if_ended()

    def _raise_if_ended(self) -> None:
        self._state.raise_if_lost()
        if self._is_released:
            raise Lost(self.name, "it was released")

    def _check_enterable(self) -> None:
        """Ends the handle and raises `Lost` if a block would start without the lock."""
        if not self.is_valid:
            self._release_in_background(failed=True)
            self._raise_if_ended()

    def _begin_downgrade(self) -> Coroutine[Any, Any, None]:
        self._check_convertible("downgrade")
        # Set first, because a downgrade that fails may still take effect.
        self._state.is_downgraded = True
        return self._engine.manager.downgrade(self._state)

    def _mark_released(self) -> None:
        self._is_released = True
        self._acquired.pop(self, None)
        self._state.handles.discard(self._key)

    def _begin_release(self, failed: bool) -> Coroutine[Any, Any, None] | None:
        """Ends this handle. Returns the coroutine that sends the release, if one is needed."""
        if self._is_released:
            return None
        self._mark_released()
        if not self._state.handles:
            return self._engine.release(self._state, failed)
        self._state.listeners.pop(self._key, None)
        self._state.raise_if_lost()
        return None

    def _release_in_background(self, failed: bool = False) -> None:
        with contextlib.suppress(Lost):
            if sending := self._begin_release(failed):
                self._engine.scheduler.spawn(sending)

    def _handle_release_error(self, error: Error, failed: bool) -> None:
        """Handles an error from the release at the end of a block, without hiding the work's."""
        if not isinstance(error, Lost):
            # Only log the error: the work either completed under the lock or raised its own.
            _log.warning("%s: failed to release the lock: %s", self.name, error)
        elif not failed:
            raise error


def is_failure(error: BaseException | None) -> bool:
    """Returns whether a block that ended with `error` has failed. `sys.exit(0)` is a success."""
    return error is not None and not (isinstance(error, SystemExit) and error.code in (0, None))
