"""What the drop-in needs to know about the installed version of redis-py."""

import hashlib
from types import SimpleNamespace
from typing import Any

import redis.asyncio.lock
import redis.lock
from redis import exceptions

from ..errors import Error, NotAllowed, Unavailable

#: The attributes of redis-py's classes before `install` has replaced any.
BLOCKING = SimpleNamespace(**vars(redis.lock.Lock))
ASYNCIO = SimpleNamespace(**vars(redis.asyncio.lock.Lock))

#: Whether an extension to zero or less changes nothing. In older versions, it deletes the key.
IGNORES_EMPTY_EXTENSION = "<= 0" in BLOCKING.LUA_EXTEND_SCRIPT

#: The errors of a command that may not have reached Redis.
NETWORK_ERRORS = (exceptions.ConnectionError, exceptions.TimeoutError, OSError)

# The SHA-256 of RedBeat's `LUA_EXTEND_TO_SCRIPT`, with one space between its words.
_REDBEAT_SCRIPT = "b39a6eec215c12cc8e657136284fe9a375c8b153b515917fa6a09b92a76e3b26"


def locate_key(lock: Any) -> tuple[int, bytes]:
    """Returns the database number and the key under which Redis stores a lock."""
    key = encode(lock, lock.name)
    if prefix := find_key_prefix(lock.redis):
        key = encode(lock, prefix) + key
    return find_database(lock.redis), key


def find_database(client: object) -> int:
    """Returns the database number of a client or a pipeline."""
    pool = getattr(client, "connection_pool", None)  # A cluster client has none.
    return 0 if pool is None else int(pool.connection_kwargs.get("db") or 0)


def find_key_prefix(client: object) -> object:
    """Returns the prefix that Celery's broker client adds to keys, or "" for another client."""
    return getattr(client, "global_keyprefix", "")


def encode(lock: Any, value: object) -> bytes:
    """Returns the bytes that the lock's Redis client sends for a value."""
    return value if isinstance(value, bytes) else bytes(lock.redis.get_encoder().encode(value))


def has_redbeat_script(lock: Any) -> bool:
    """Returns whether RedBeat has made `extend` replace the remaining time."""
    words = str(getattr(lock.lua_extend, "script", "")).split()
    return hashlib.sha256(" ".join(words).encode()).hexdigest() == _REDBEAT_SCRIPT


def not_owned(lock: Any, action: str) -> Exception:
    """Returns redis-py's error for a lock that has ended."""
    return with_lock_name(exceptions.LockNotOwnedError(f"Cannot {action} a lock that's no longer owned"), lock)


def with_lock_name(error: Exception, lock: Any) -> Exception:
    """Adds the lock's name to a `LockError`, and returns that error."""
    vars(error)["lock_name"] = lock.name  # Early versions of redis-py 5 have no such argument.
    return error


def translate(error: Error) -> Exception:
    """Returns the error that redis-py raises for the same failure of a Redis server."""
    kind: type[Exception] = exceptions.ResponseError
    if isinstance(error, Unavailable):
        kind = exceptions.ConnectionError
    elif isinstance(error, NotAllowed):
        kind = exceptions.NoPermissionError
    return kind(f"redlockd: {error}")
