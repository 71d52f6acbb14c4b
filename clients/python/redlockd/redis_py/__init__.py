"""A drop-in for redis-py's `Lock`, with which an application moves to redlockd without downtime.

    import redlockd.redis_py
    redlockd.redis_py.install(stage="both", namespace="shop")

The *stage* selects the locks that a worker takes: `redis`, `both` or `redlockd`. Every worker must
reach one stage before any starts the next. docs/migration.md describes the procedure.
"""

from .locks import AsyncLock, Lock, install, uninstall

__all__ = ["AsyncLock", "Lock", "install", "uninstall"]
