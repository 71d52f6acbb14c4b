"""The parts of `Lock` that the synchronous and asyncio clients share, including reentrancy."""

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from .base import BaseClient
from .callbacks import OnLost, loss_thread
from .engine import Engine
from .errors import CLOSED, Invalid, Lost, Unavailable
from .interrupts import is_from_signal_handler
from .lease import BaseLease
from .manual_blocks import OpenBlocks
from .options import LockRequest
from .state import LeaseState

# The reentrant leases of the current context. Each key includes the thread or task. The thread
# alone is not enough: a pool thread serves other requests while an earlier one holds a lease.
_reentrant_leases: ContextVar[tuple[tuple[object, LeaseState], ...]] = ContextVar("redlockd", default=())

_log = logging.getLogger("redlockd")


class BaseLock[L: BaseLease]:
    """A lock request, and the leases that were acquired through it and are not yet released."""

    _lease_class: type[L]

    def __init__(self, client: BaseClient, request: LockRequest, on_lost: OnLost | None = None) -> None:
        if on_lost is not None and not callable(on_lost):
            raise Invalid(f"on_lost must be a function that takes the Lost error, got {on_lost!r}")
        self._client = client
        self._request = request
        self._on_lost = on_lost
        self._blocks: OpenBlocks[L] = OpenBlocks()
        #: The leases that `acquire` returned, each with the thread or task that called it.
        self._acquired: dict[L, Any] = {}
        #: The engine to which `lead` is tied, so that it cannot reopen a closed client.
        self._lead_engine: Engine | None = None

    def _create_lease(self) -> L:
        """Returns a handle that has no lease yet."""
        engine = self._lead_engine
        if engine is None:
            engine = self._client._ensure_engine()
        elif engine.is_closed():
            raise Unavailable(CLOSED)
        if self._on_lost is not None:
            loss_thread.start()
        return self._lease_class(engine, None, self._on_lost)

    def _reenter(self, lease: L, owner: object) -> bool:
        """Joins `lease` to a lease of `owner` with the same names that covers it, if any."""
        lease._engine.end_abandoned()
        wanted = self._reentry_key(lease._engine, owner)
        for key, state in _reentrant_leases.get():
            if key == wanted and state.handles and self._is_covered_by(state):
                state.raise_if_lost()
                lease._join(state)
                return True
        return False

    def _is_covered_by(self, state: LeaseState) -> bool:
        request = self._request
        return (request.shared or not state.is_shared) and (request.best_effort_token or state.token is not None)

    def _allow_reentry(self, lease: L, owner: object) -> None:
        others = (entry for entry in _reentrant_leases.get() if entry[1].handles)
        _reentrant_leases.set((*others, (self._reentry_key(lease._engine, owner), lease._state)))

    def _ends_lead(self, lease: L | None, error: Exception) -> bool:
        """Returns whether `lead` raises `error`. `lease` is `None` if the work has not started."""
        if lease is None:
            return not isinstance(error, Lost) or self._request.reentrant
        if not lease._was_lost or is_from_signal_handler(error):
            return True
        _log.info("%s: the leader lost its lease, and its work ended with %r", lease.name, error)
        return False

    def _reentry_key(self, engine: Engine, owner: object) -> object:
        request = self._request
        return engine, owner, frozenset((request.name, *request.and_)), request.subtree, request.slots

    def _remember(self, lease: L, owner: object) -> None:
        lease._acquired = self._acquired
        self._acquired[lease] = owner

    def _lease_of(self, owner: object, has_ended: Callable[[Any], bool]) -> L:
        """Returns the latest lease of `owner`, or else the only lease if its owner has ended."""
        acquired = self._acquired.copy()
        leases = [lease for lease, other in acquired.items() if other is owner]
        if not leases and len(acquired) == 1:
            leases = [lease for lease, other in acquired.items() if has_ended(other)]
        if not leases:
            raise Invalid(
                f"release: this thread or task has no lease from acquire() on this Lock for {self._request.name!r}; "
                "to release any other lease, call release() on that lease"
            )
        return leases[-1]


def attach_request(lock_id: str, **options: Any) -> LockRequest:
    """Validates the arguments of `attach`."""
    if not isinstance(lock_id, str) or not lock_id:
        raise Invalid("lock_id must be the non-empty string that Lease.detach() returned")
    return LockRequest("attached lease", **options)
