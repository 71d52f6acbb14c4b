"""The parts of `Lock` that the synchronous and asyncio clients share, including reentrancy."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Callable, Generic, TypeVar

from .base import BaseClient
from .blocks import OpenBlocks
from .callbacks import OnLost, loss_thread
from .engine import Engine
from .errors import Invalid
from .lease import BaseLease
from .options import LockRequest
from .state import LeaseState

L = TypeVar("L", bound=BaseLease)

# The reentrant leases of the current context. Each key includes the thread or task. The thread
# alone is not enough: a pool thread serves other requests while an earlier one holds a lease.
_reentrant_leases: ContextVar[tuple[tuple[object, LeaseState], ...]] = ContextVar("redlockd", default=())


class BaseLock(Generic[L]):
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

    def _prepare(self, owner: object) -> tuple[Engine, LeaseState | None]:
        """Returns the engine, and the lease that `owner` can re-enter, if there is one."""
        engine = self._client._ensure_engine()
        if self._on_lost is not None:
            loss_thread.start()
        if self._request.reentrant:
            wanted = self._reentry_key(engine, owner)
            for key, state in _reentrant_leases.get():
                if key == wanted and state.handles and not state.is_downgraded:
                    state.raise_if_lost()
                    return engine, state
        return engine, None

    def _create_lease(self, engine: Engine, state: LeaseState, owner: object) -> L:
        if self._request.reentrant:
            others = (entry for entry in _reentrant_leases.get() if entry[1].handles and entry[1] is not state)
            _reentrant_leases.set((*others, (self._reentry_key(engine, owner), state)))
        return self._lease_class(engine, state, self._on_lost)

    def _reentry_key(self, engine: Engine, owner: object) -> object:
        request = self._request
        return engine, owner, frozenset((request.name, *request.and_)), request.shared, request.subtree, request.slots

    def _remember(self, lease: L, owner: object) -> L:
        lease._acquired = self._acquired
        self._acquired[lease] = owner
        return lease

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
