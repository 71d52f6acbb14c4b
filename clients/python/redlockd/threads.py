"""Creates the library's own threads."""

import _thread
import threading
from collections.abc import Callable
from contextvars import Context

from .errors import Invalid


def create_thread(name: str, function: Callable[..., None], *arguments: object) -> threading.Thread:
    """Returns a daemon thread that has not started.

    Its context is empty, because it serves all callers. A free-threaded build would otherwise give
    it the context variables of the first one.
    """
    return threading.Thread(target=function, args=arguments, name=name, daemon=True, context=Context())


def require_daemon_threads() -> None:
    """Raises `Invalid` in an interpreter that forbids daemon threads."""
    if not _thread.daemon_threads_allowed():
        raise Invalid(
            "an isolated subinterpreter, as in InterpreterPoolExecutor, forbids the daemon thread that renews "
            "leases; take the lock in the main interpreter, or use a pool of threads or processes"
        )
