"""The calls that redis-py accepts and redlockd refuses. The stage `redis` only warns about them."""

import logging
from typing import Any, NamedTuple

from redis.exceptions import LockError, ResponseError

from ..errors import Invalid
from . import library

#: The highest possible `limits.max_hold`, in seconds.
MAX_TIMEOUT = 400 * 86_400

_log = logging.getLogger("redlockd")
_logged_kinds: set[str] = set()


class UnsupportedCall(NamedTuple):
    """A kind of call, and its error in the stages `both` and `redlockd`."""

    kind: str
    error: Exception

    def warn_once(self, name: object) -> None:
        """Logs the first call of this kind. A filter could turn `warnings.warn` into an exception."""
        if self.kind not in _logged_kinds:
            _logged_kinds.add(self.kind)
            _log.warning("lock %r: this call will fail in the stages both and redlockd: %s", name, self.error)


def custom_script(attribute: str) -> UnsupportedCall:
    """Describes a call for which the application has replaced a Lua script."""
    advice = "remove it, and call release(), force_release() or extend(seconds, replace_ttl=True) instead"
    return UnsupportedCall(attribute, Invalid(f"redlockd cannot run the custom script in {attribute}; {advice}"))


def copied_token(lock: Any, action: str) -> UnsupportedCall:
    """Describes an extension by an object that has only the lock's token."""
    error = LockError(
        f"Cannot {action} a lock by its token alone; use the Lock object that acquired it, "
        "with thread_local=False on another thread, or a timeout that covers all the work"
    )
    return UnsupportedCall("token", library.with_lock_name(error, lock))


def excessive_timeout(timeout: float) -> UnsupportedCall:
    """Describes an acquire for more than `MAX_TIMEOUT`."""
    problem = f"the timeout is {timeout} s, but limits.max_hold is at most 400 days"
    return UnsupportedCall("timeout", ResponseError(f"redlockd: {problem}; pass a shorter timeout, or None"))
