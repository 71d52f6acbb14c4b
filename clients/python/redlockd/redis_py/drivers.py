"""Runs the drop-in's calls of Redis and of the proxy, either blocking or with asyncio.

The stages are written once, as coroutines that await only a driver. The blocking driver never
suspends, so those coroutines need no event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any, Callable, TypeVar

from .. import aio
from ..coroutines import run_blocking
from ..engine import Engine
from ..errors import Error
from . import library

T = TypeVar("T")


class Driver:
    """The blocking driver."""

    #: The methods and scripts of redis-py's own class.
    original = library.BLOCKING

    async def redis(self, result: Any, must_finish: bool = False) -> Any:
        """Completes a call of redis-py. With `must_finish`, it continues after a cancellation."""
        return result

    async def proxy(self, engine: Engine, work: Coroutine[Any, Any, T], must_finish: bool = True) -> T:
        """Runs a call of the proxy. Without `must_finish`, a cancellation or `close` ends it."""
        return await _translate_errors(self._run(engine, work, must_finish))

    def start(self, engine: Engine, work: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Awaitable[T]]:
        """Starts a call of the proxy if that does not block. Returns the function that completes it."""
        return lambda: self.proxy(engine, work())

    async def _run(self, engine: Engine, work: Coroutine[Any, Any, T], must_finish: bool) -> T:
        return run_blocking(work) if must_finish else engine.run(work)


class AsyncDriver(Driver):
    """The asyncio driver."""

    original = library.ASYNCIO

    async def redis(self, result: Any, must_finish: bool = False) -> Any:
        """Awaits a call of redis-py."""
        return await (asyncio.shield(result) if must_finish else result)

    def start(self, engine: Engine, work: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Awaitable[T]]:
        """Starts a call of the proxy on the background thread."""
        task = engine.scheduler.spawn(work())
        return lambda: _translate_errors(aio._result_of(task))

    async def _run(self, engine: Engine, work: Coroutine[Any, Any, T], must_finish: bool) -> T:
        return await (aio._result_of(engine.scheduler.spawn(work)) if must_finish else aio._call(engine, work))


async def _translate_errors(call: Awaitable[T]) -> T:
    try:
        return await call
    except Error as error:
        raise library.translate(error) from error
