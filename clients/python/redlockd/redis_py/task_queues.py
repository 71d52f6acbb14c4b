"""Recognizes the locks of Celery's and taskiq's brokers, which stay in Redis in every stage.

They protect only data in that Redis. A worker that cannot take them receives no task at all.
"""

import sys
from typing import Any

_BROKER_MODULES = ("kombu.transport.redis", "taskiq_redis.redis_broker")


def mark_if_called_by_broker(lock: Any) -> None:
    """Marks a lock if a broker has called the lock's method that calls this function.

    The name is not enough: Celery's is configurable, and older versions of taskiq use no pipeline.
    """
    caller = sys._getframe(1).f_back
    if caller is not None and caller.f_globals.get("__name__") in _BROKER_MODULES:
        lock._redlockd_is_broker_lock = True


def is_broker_lock(lock: Any) -> bool:
    """Returns whether a lock stays in Redis."""
    if hasattr(lock, "_redlockd_is_broker_lock"):
        return True
    if not isinstance(lock.name, str):
        return False
    if lock.name.startswith("autoclaim:"):
        return hasattr(type(lock.redis), "execute")  # The pipeline classes have no common base.
    return lock.name == "unacked_mutex"
