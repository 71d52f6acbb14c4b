"""Client for redlockd, a distributed lock service.

    import redlockd

    with redlockd.lock("orders/42", ttl=10, wait=5) as lease:
        work(lease.token)

The module-level functions connect to the proxies in `REDLOCKD_SERVER` (default:
http://127.0.0.1:50051). Create a `Client` to use other proxies. `redlockd.aio` provides the
equivalent API for asyncio, and `redlockd.testing` an in-memory service for tests.
`redlockd.redis_py` is a drop-in for redis-py's `Lock`.
"""

import importlib
from typing import TYPE_CHECKING

from .client import Client, Lease, Lock, current_lease
from .errors import Contended, Error, Invalid, Lost, NotAllowed, Unavailable
from .options import Options

__all__ = [
    "Client",
    "Contended",
    "Error",
    "Invalid",
    "Lease",
    "Lock",
    "Lost",
    "NotAllowed",
    "Options",
    "Unavailable",
    "attach",
    "close",
    "current_lease",
    "force_release",
    "lead",
    "leader",
    "lock",
    "locked",
    "try_lock",
]

_client = Client.from_environment()
lock, locked, lead, leader = _client.lock, _client.locked, _client.lead, _client.leader
try_lock, attach = _client.try_lock, _client.attach
close = _client.close
force_release = _client.force_release

if TYPE_CHECKING:
    from . import aio as aio
else:

    def __getattr__(name):
        """Imports `redlockd.aio` on first use, so that synchronous programs do not load asyncio."""
        if name == "aio":
            return importlib.import_module(".aio", __name__)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
