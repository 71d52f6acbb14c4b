"""Ties a lease to its `with` statement, so that it ends even if `__exit__` is interrupted.

Python runs a pending signal handler when a function starts. If the handler raises an exception at
the start of `__exit__`, no code in that method runs. However, a `with` statement looks up
`__exit__` just before it calls `__enter__`, and keeps the result exactly until the statement ends.
The lookup therefore returns a new object for each statement, and a weak reference reports its end.
"""

import functools
import opcode
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from .lease import BaseLease


# The instruction with which a `with` statement looks up its methods.
_LOAD_SPECIAL = opcode.opmap["LOAD_SPECIAL"]

# `exit` is a weak reference to the result of this thread's last lookup, until `__enter__` takes it.
_starting = threading.local()


class Block:
    """One execution of a `with` or `async with` statement."""

    __slots__ = ("_guard", "_lease", "_manager", "_method")

    def __init__(self, manager: object, method: Callable[..., Any]) -> None:
        self._manager = manager
        self._method = method
        self._lease: Any = None
        #: A weak reference that passes the lease to the background thread when the statement ends.
        self._guard: object = None

    def _watch(self, holder: object) -> None:
        # The callback is built in, so no signal handler can run inside it.
        report = functools.partial(self._lease._engine.abandoned.__setitem__, self._lease._abandon)
        self._guard = weakref.ref(holder, report)

    def __exit__(self, *details: Any) -> None:
        if self._lease is None:
            self._method(self._manager, *details)
        else:
            self._lease._end_block(details[1])
            self._guard = None

    def __aexit__(self, *details: Any) -> Awaitable[None]:
        if self._lease is None:
            return cast(Awaitable[None], self._method(self._manager, *details))
        try:
            # From here on, the statement keeps this coroutine instead of the result of its lookup.
            ending = self._end_async(details[1])
            self._watch(ending)
            return ending
        except BaseException:  # The traceback would keep the coroutine alive.
            self._lease._abandon()
            raise

    async def _end_async(self, error: BaseException | None) -> None:
        await self._lease._end_block(error)
        self._guard = None


def bind_to_statement(manager: object, lease: BaseLease) -> bool:
    """Makes the `with` statement that is entering `manager` end `lease`.

    Returns false if other code, such as an `ExitStack`, has called `__enter__`.
    """
    reference = _starting.__dict__.pop("exit", None)
    statement_exit = reference and reference()
    if statement_exit is None or statement_exit.args[0]._manager is not manager:
        return False
    block: Block = statement_exit.args[0]
    block._lease = lease
    block._watch(statement_exit)
    return True


class _ExitLookup:
    """A descriptor that gives a `with` statement a new `Block`, and other code the plain method."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method
        self._block_method = getattr(Block, method.__name__)

    def __get__(self, manager: object, owner: type | None = None) -> Any:
        frame = sys._getframe().f_back
        if manager is None or frame is None or frame.f_code.co_code[frame.f_lasti] != _LOAD_SPECIAL:
            return self._method.__get__(manager, owner)
        statement_exit = functools.partial(self._block_method, Block(manager, self._method))
        _starting.exit = weakref.ref(statement_exit)
        return statement_exit


def guarded_exit[F: Callable[..., Any]](method: F) -> F:
    """Decorates the `__exit__` or `__aexit__` of a class that calls `bind_to_statement`."""
    return cast(F, _ExitLookup(method))
