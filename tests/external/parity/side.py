"""The interface through which both sides run the same jobs."""

from typing import Protocol

from .history import Kind


class LockFailure(Exception):
    """A lock was not granted, or was lost before its job finished."""


class Lease(Protocol):
    #: The fencing token. `None` for redis-py, which has none.
    token: int | None
    #: The keys that store the lease, without their prefix.
    keys: tuple[str, ...]

    def keep(self) -> None:
        """Renews the lease if that is due. Raises `LockFailure` if it is lost."""

    def release(self) -> None:
        """Releases the lock. Raises `LockFailure` if the lease was lost."""


class Side(Protocol):
    #: The TTL of each lock, in seconds.
    ttl: float

    def acquire(self, name: str, kind: Kind, wait: float) -> Lease:
        """Waits up to `wait` seconds for another holder. Raises `LockFailure` without a grant."""
