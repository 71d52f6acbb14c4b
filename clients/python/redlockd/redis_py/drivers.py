"""Runs the drop-in's calls of Redis and of the proxy, either blocking or with asyncio.

The stages are written once, as coroutines that await only a driver. The blocking driver never
suspends, so those coroutines need no event loop.
"""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from typing import Any

from .. import aio, clock
from ..coroutines import run_blocking
from ..engine import Engine
from ..errors import Error
from ..task_results import result_of
from . import library

# Seconds for which a cancelled caller still waits for a release. That then continues on its own.
_MAX_CANCELLATION_DELAY = 0.1

#: Whether the current thread or task is sending a lock's own command.
is_own_command: ContextVar[bool] = ContextVar("redlockd.redis_py.drivers", default=False)

# An event loop has only weak references to its tasks.
_tasks: set[asyncio.Task[Any]] = set()


class Driver:
    """The blocking driver."""

    #: The methods and scripts of redis-py's own class.
    original = library.BLOCKING
    #: Whether `finish` starts its work only after the event loop's other ready tasks.
    defers_work = False

    async def redis(self, function: Callable[..., Any], *arguments: object, **options: object) -> Any:
        """Calls a function of redis-py. Its commands count as the lock's own."""
        previous = is_own_command.get()
        try:
            is_own_command.set(True)
            return await self._resolve(function(*arguments, **options))
        finally:
            is_own_command.set(previous)  # `reset` fails if the garbage collector closes the caller.

    async def finish[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs `work` once, and to its end even if the caller is cancelled."""
        return await work()

    async def finish_repeatable[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Starts `work` at once. If the caller is cancelled, runs it again and to its end."""
        return await work()

    async def poll(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine that only sleeps. Unlike `proxy`, this needs no client of redlockd."""
        run_blocking(work)

    async def proxy[T](self, engine: Engine, work: Coroutine[Any, Any, T], must_finish: bool = True) -> T:
        """Runs a call of the proxy. Without `must_finish`, a cancellation or `close` ends it."""
        try:
            return engine.run(work, must_finish)
        except Error as error:
            raise library.translate(error) from error

    def start[T](self, engine: Engine, work: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Awaitable[T]]:
        """Starts a call of the proxy if that does not block. Returns the function that completes it."""
        return lambda: self.proxy(engine, work())

    async def _resolve(self, result: Any) -> Any:
        return result


class AsyncDriver(Driver):
    """The asyncio driver."""

    original = library.ASYNCIO
    defers_work = True

    async def finish[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs `work` in a task of its own."""
        has_started = False

        def start_work() -> Awaitable[T]:
            nonlocal has_started
            has_started = True
            return work()

        task = _spawn(start_work)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            if task.cancelled() and not has_started:  # The end of `asyncio.run` cancels every task.
                task = _spawn(work)
            await _delay_cancellation(task)
            raise
        return task.result()

    async def finish_repeatable[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs `work` in the caller's task, and after a cancellation in a task of its own."""
        try:
            return await work()
        except asyncio.CancelledError:
            await _delay_cancellation(_spawn(work))
            raise

    async def poll(self, work: Coroutine[Any, Any, None]) -> None:
        """Sleeps on the event loop."""
        with contextlib.closing(work):
            for wait in work.__await__():
                await asyncio.sleep(wait.deadline - clock.now())

    async def proxy[T](self, engine: Engine, work: Coroutine[Any, Any, T], must_finish: bool = True) -> T:
        """Runs a call of the proxy on the background thread."""
        scheduler = engine.scheduler
        call = result_of(scheduler, scheduler.spawn(work)) if must_finish else aio._call(engine, work)
        return await _translate_errors(call)

    def start[T](self, engine: Engine, work: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Awaitable[T]]:
        """Starts a call of the proxy on the background thread."""
        task = engine.scheduler.spawn(work())
        return lambda: _translate_errors(result_of(engine.scheduler, task))

    async def _resolve(self, result: Any) -> Any:
        return await result


def _spawn[T](work: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
    """Starts a task whose error asyncio does not log if its caller has gone."""

    async def run() -> T:
        return await work()

    def forget(task: asyncio.Task[T]) -> None:
        _tasks.discard(task)
        if not task.cancelled():
            task.exception()

    task = asyncio.create_task(run())
    _tasks.add(task)
    task.add_done_callback(forget)
    return task


async def _delay_cancellation(task: asyncio.Task[Any]) -> None:
    """Waits briefly for a task. A cancelled caller may next close its Redis client or its loop.

    Then raises any `Task.cancel` that arrived meanwhile, because the first cancellation may belong
    to an anyio scope, which absorbs it.
    """
    deadline, cancellation = clock.now() + _MAX_CANCELLATION_DELAY, None
    with _shield_from_anyio():
        while not task.done() and clock.now() < deadline:
            try:
                await asyncio.wait([task], timeout=deadline - clock.now())
            except asyncio.CancelledError as error:
                cancellation = error

    if cancellation is not None:
        try:
            raise cancellation
        finally:
            cancellation.__context__ = None  # anyio also absorbs an error whose context is its own.


def _shield_from_anyio() -> contextlib.AbstractContextManager[object]:
    """Keeps anyio from cancelling again at every await. asyncio merges a `Task.cancel` into those."""
    scope = getattr(sys.modules.get("anyio"), "CancelScope", None)
    return scope(shield=True) if scope else contextlib.nullcontext()


async def _translate_errors[T](call: Awaitable[T]) -> T:
    try:
        return await call
    except Error as error:
        raise library.translate(error) from error
