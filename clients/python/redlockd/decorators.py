"""Support for decorated functions: their lease, and checks that their body runs under it."""

import contextlib
import inspect
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from .errors import Invalid, Unavailable
from .lease import BaseLease

#: A lock name, or a function that receives the decorated function's arguments and returns one.
Name = str | Callable[..., str]

# Seconds of delay with which a grant is accepted even if `at_most_every` is shorter.
_MIN_DELAY_LIMIT = 1.0

# The longest delay of a grant in seconds if `at_most_every` is 0, which allows for a failover.
_DEFAULT_DELAY_LIMIT = 5.0

_DEFERRED_BODIES = (
    Generator,
    AsyncGenerator,
    contextlib.AbstractContextManager,
    contextlib.AbstractAsyncContextManager,
)


@dataclass(slots=True)
class _Call:
    """One call of a decorated function, or one step of a decorated generator."""

    lease: BaseLease
    thread: threading.Thread = field(default_factory=threading.current_thread)
    is_running: bool = True

    def encloses_caller(self) -> bool:
        """Returns whether code that finds this call in its context is part of the call."""
        # A copy of the context, such as a task's, can outlive the call.
        if not self.is_running and self.lease._is_released:
            return False
        # A pool's thread inherits the context of the call that starts it, and then serves others.
        return self.thread is threading.current_thread() or not _is_context_inherited()


# The innermost call of a decorated function.
_current_call: ContextVar[_Call | None] = ContextVar("redlockd.lease", default=None)

_context_marker: ContextVar[bool] = ContextVar("redlockd.marker")


def _is_context_inherited() -> bool:
    """Returns whether the caller runs in the context that its thread received from its creator.

    That is false inside `Context.run`, with which `asyncio.to_thread` passes a context on purpose.
    """
    if not sys.flags.thread_inherit_context:
        return False
    # Python does not expose the current context, so this tests where a new value appears.
    with _context_marker.set(True):
        return _context_marker in (getattr(threading.current_thread(), "_context", None) or ())


def find_decorated_lease[R](kind: type[R]) -> R:
    """Returns the lease of the enclosing call. Raises `Invalid` unless it is of the class `kind`."""
    call = _current_call.get()
    if call is None or not call.encloses_caller() or not isinstance(call.lease, kind):
        raise Invalid(
            "current_lease needs a running function that is decorated with `locked` from the same module; "
            "pass the lease to other threads as an argument"
        )
    return call.lease


def call_with_lease[R](lease: BaseLease, function: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
    """Calls a function, in which `current_lease` returns `lease`."""
    outer, call = _current_call.get(), _Call(lease)
    try:
        _current_call.set(call)
        return function(*args, **kwargs)
    finally:
        _current_call.set(outer)
        call.is_running = False


async def await_with_lease(lease: BaseLease, function: Callable[[], Any]) -> Any:
    """Works like `call_with_lease`, and awaits the result."""
    outer, call = _current_call.get(), _Call(lease)
    try:
        _current_call.set(call)
        return await function()
    finally:
        _current_call.set(outer)
        call.is_running = False


def resolve_name(name: Name, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """Returns the lock name for one call of a decorated function."""
    return name(*args, **kwargs) if callable(name) else name


def require_function(function: object) -> None:
    """Raises `TypeError` unless `locked` has received a function to decorate.

    A bare `@locked` takes the function for the lock name, and receives a call's argument here.
    """
    if not callable(function):
        raise TypeError(
            f"`locked` expected a function to decorate, got {type(function).__name__}; "
            'pass a lock name, as in @locked("export")'
        )


def reject_async_function(function: Callable[..., Any]) -> None:
    """Raises `TypeError` for an `async def` function, whose body would run after the release."""
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{_describe(function)} is a coroutine function or async generator; use redlockd.aio instead")


def reject_generator_function(function: Callable[..., Any]) -> None:
    """Raises `TypeError` for a generator function, whose body would run after the release."""
    if _is_generator_function(function):
        raise TypeError(f"{_describe(function)} is a generator function; pass a function that iterates over it")


def reject_late_grant(name: str, delay: float, period: float | timedelta) -> None:
    """Raises `Unavailable` if another host's period may have ended during `delay` seconds."""
    seconds = period.total_seconds() if isinstance(period, timedelta) else period
    if delay >= (max(seconds, _MIN_DELAY_LIMIT) if seconds else _DEFAULT_DELAY_LIMIT):
        raise Unavailable(
            f"the lock {name!r} arrived after {delay:.1f} s, so another host may have run this firing; "
            "raise at_most_every to allow a longer delay"
        )


def checked_result[R](function: Callable[..., Any], result: R) -> R:
    """Returns `result`, or raises `TypeError` if it is the function's body, which has yet to run.

    This happens when another decorator, such as `contextmanager`, hides the kind of the function.
    """
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(
            f"{_describe(function)} returned a coroutine, which would run without the lock; "
            "await it under a lock from redlockd.aio"
        )
    if isinstance(result, _DEFERRED_BODIES):
        inner = inspect.unwrap(function)
        # The second check covers an object whose `__call__` is a generator.
        if _is_generator_function(inner) or _is_generator_function(type(inner).__call__):
            raise TypeError(
                f"the body of the generator {_describe(function)} would run without the lock; "
                "apply `locked` directly to the generator function, below other decorators"
            )
    return result


def _is_generator_function(function: Callable[..., Any]) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _describe(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", type(function).__name__)
