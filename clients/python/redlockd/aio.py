"""Distributed locks for asyncio.

If a lease is lost, the task that holds it is cancelled and its `async with` block raises `Lost`.
Network calls run on the client's background thread, so they finish even if the loop is blocked.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import math
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Coroutine
from concurrent.futures import Future
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, TypeVar, Union, cast

from .background import Task
from .base import BaseClient
from .base_lock import BaseLock, attach_request
from .blocks import calling_block
from .callbacks import OnLost
from .cancel_scope import CancelScope, current_task
from .coroutines import Cancelled
from .decorators import Name, resolve_name
from .engine import CLOSED, Engine
from .errors import Contended, Error, Lost, Unavailable
from .lease import BaseLease, is_failure
from .options import Options, create_request
from .state import LeaseState

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["Client", "Lease", "Lock", "attach", "lead", "leader", "lock", "locked", "try_lock"]

F = TypeVar("F", bound=Callable[..., Union[Awaitable[Any], AsyncIterator[Any]]])
R = TypeVar("R")


class Lease(BaseLease):
    """A lock held by a task. Renewals run on another thread, even if the event loop is busy.

    Dropping the last reference does not release the lock. `async with lease:` releases it at the
    end of the block. A loss cancels the task only inside a block.
    """

    _scope: CancelScope | None = None

    async def release(self, *, failed: bool = False) -> None:
        """Releases the lock. Any task may call this. Later calls do nothing.

        The release continues even if the calling task is cancelled. Pass `failed=True` to free the
        lock immediately despite `at_most_every`.

        Raises `Lost` if the lease had already ended. Raises `Unavailable` if no proxy confirms the
        release within 10 s; the client then keeps trying until the lease expires.
        """
        if sending := self._begin_release(failed):
            await _result_of(self._engine.scheduler.spawn(sending))

    async def downgrade(self) -> None:
        """Converts the exclusive lock to a shared one. See `redlockd.Lease.downgrade`."""
        await _call(self._engine, self._begin_downgrade())

    async def __aenter__(self) -> Lease:
        self._check_enterable()
        self._scope = self._scope or CancelScope(self)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        lost, failed = self._exit_scope(error), is_failure(error)
        try:
            await self.release(failed=failed)
        except Error as release_error:
            self._handle_release_error(release_error, failed)
        if lost:
            raise lost

    def _exit_scope(self, error: BaseException | None) -> Lost | None:
        scope, self._scope = self._scope, None
        return scope.exit(error) if scope else None


class Lock(BaseLock[Lease]):
    """An async context manager for a lock. Reusable, and safe to share between tasks."""

    _lease_class = Lease

    async def acquire(self) -> Lease:
        """Acquires the lock without a block. Raises `Contended` if it stays held.

        The lock is held until `release` is called on this object or on the lease, the client is
        closed, or the program exits.
        """
        return self._remember(await self._acquire(), current_task())

    async def try_acquire(self) -> Lease | None:
        """Works like `acquire`, but returns `None` instead of raising `Contended`."""
        try:
            return await self.acquire()
        except Contended:
            return None

    async def release(self, *, failed: bool = False) -> None:
        """Releases the lease that this task last got from `acquire`. See `Lease.release`.

        Raises `Invalid` if there is none, so that one task never releases another's lease.
        """
        await self._lease_of(current_task(), lambda task: task.done()).release(failed=failed)

    async def _acquire(self, lock_id: str | None = None) -> Lease:
        owner = current_task()
        engine, state = self._prepare(owner)
        if state is None:
            acquiring = engine.acquire(self._request, threading.current_thread(), lock_id)
            state = await _call(engine, acquiring, functools.partial(_release_unwanted, engine))
        return self._create_lease(engine, state, owner)

    async def __aenter__(self) -> Lease:
        block = calling_block()
        lease = await (await self._acquire()).__aenter__()
        self._blocks.enter(block, lease)
        return lease

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        ended = self._blocks.exit(calling_block())
        for delayed in ended[1:]:
            delayed._exit_scope(None)
            delayed._release_in_background()
        if ended:
            await ended[0].__aexit__(exc_type, error, traceback)


class Client(BaseClient):
    """An asyncio lock client. One instance can serve a whole program and several event loops."""

    def lock(self, name: str, *, on_lost: OnLost | None = None, **options: Unpack[Options]) -> Lock:
        """Returns an async context manager that acquires the lock `name`. See `Options`.

            async with client.lock("orders/42", wait=5) as lease:
                await work(lease.token)

        Entering the block raises `Contended`, `Unavailable`, `NotAllowed` or `Invalid` if the lock
        cannot be acquired. If the lease is lost, the task is cancelled and the block raises `Lost`.
        `on_lost` is a plain function, which is called on another thread.
        """
        return Lock(self, create_request(name, options), on_lost)

    async def try_lock(self, name: str, *, on_lost: OnLost | None = None, **options: Unpack[Options]) -> Lease | None:
        """Acquires the lock `name`, or returns `None` if it is held. Other errors are raised.

        Release the lease with `async with lease:` or `await lease.release()`.
        """
        return await self.lock(name, on_lost=on_lost, **options).try_acquire()

    async def attach(
        self,
        lock_id: str,
        *,
        ttl: float | timedelta = 10.0,
        notice: float | timedelta | None = None,
        at_most_for: float | timedelta | None = None,
        on_lost: OnLost | None = None,
    ) -> Lease:
        """Takes over the lease whose ID `Lease.detach` returned. Raises `Lost` if it has ended."""
        request = attach_request(lock_id, ttl=ttl, notice=notice, at_most_for=at_most_for)
        return await Lock(self, request, on_lost)._acquire(lock_id)

    def locked(self, name: Name, *, on_lost: OnLost | None = None, **options: Unpack[Options]) -> Callable[[F], F]:
        """Returns a decorator that holds the lock during each call of a coroutine function.

        `name` can be a function, which receives the call's arguments and returns the lock name. An
        async generator holds the lock from its first step until it finishes or is closed. After a
        loss, its running or next step raises `Lost`.
        """

        def create_lock(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Lock:
            return self.lock(resolve_name(name, args, kwargs), on_lost=on_lost, **options)

        def decorate(function: F) -> F:
            async def call(*args: Any, **kwargs: Any) -> Any:
                async with create_lock(args, kwargs):
                    return await cast(Awaitable[Any], function(*args, **kwargs))

            is_generator = inspect.isasyncgenfunction(function)
            wrapper = _locked_generator(function, create_lock) if is_generator else call
            return cast(F, functools.wraps(function)(wrapper))

        return decorate

    async def lead(
        self, name: str, work: Callable[[Lease], Awaitable[R]], *, repeat: bool = False, **options: Unpack[Options]
    ) -> R:
        """Waits to become the leader, then runs `work` while holding the lock `name`.

        If the lease is lost, `work` is cancelled and runs again once this process regains the lock.
        If `work` finishes while the lease is valid, the lock is released and the result is
        returned, or with `repeat=True` the process competes again. Exceptions from `work`
        propagate. Closing the client ends the call with `Unavailable`.
        """
        options.setdefault("wait", math.inf)
        while True:
            lease = await self.lock(name, **options)._acquire()
            error: Lost | None = None
            try:
                async with lease:
                    try:
                        result = await work(lease)
                    except Lost as work_error:
                        error = work_error
                        raise
                if not repeat:
                    return result
            except Lost as lost:
                if lost is error:
                    raise
            if lease._engine.is_closed():
                raise Unavailable(CLOSED)

    async def leader(self, name: str) -> str | None:
        """Returns the owner label of the lock's holder, or `None` if the lock is free."""
        engine = self._ensure_engine()
        return await _call(engine, engine.manager.leader(name))

    async def close(self) -> None:
        """Ends all leases and calls. Later calls raise `Invalid`.

        Each lease that is still held first gets its loss signal, which cancels its block. It is
        released when its holder releases it, or after its `notice` time.
        """
        if closing := self._begin_close():
            await _result_of(closing)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


def _locked_generator(function: Callable[..., Any], create_lock: Callable[..., Lock]) -> Callable[..., Any]:
    """Wraps an async generator function. A loss never cancels the consumer between two steps."""

    async def generate(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
        async with await create_lock(args, kwargs)._acquire() as lease:
            lease._exit_scope(None)
            generator = function(*args, **kwargs)
            resume, argument = generator.asend, None
            try:
                while True:
                    try:
                        item = await _run_step(lease, resume, argument)
                    except StopAsyncIteration:
                        return
                    try:
                        resume, argument = generator.asend, (yield item)
                    except GeneratorExit:
                        raise
                    except BaseException as thrown:
                        resume, argument = generator.athrow, thrown
            finally:
                await generator.aclose()

    return generate


async def _run_step(lease: Lease, resume: Callable[[Any], Awaitable[R]], argument: object) -> R:
    lease._raise_if_ended()
    scope = CancelScope(lease)
    try:
        item = await resume(argument)
    except BaseException as error:
        if lost := scope.exit(error):
            raise lost from None
        raise
    scope.exit(None)
    return item


async def _result_of(task: Task[R]) -> R:
    """Waits for a background task. Cancelling the caller does not cancel that task."""
    loop = asyncio.get_running_loop()
    finished = asyncio.Event()

    def on_done(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has already closed.
            loop.call_soon_threadsafe(finished.set)

    task.future.add_done_callback(on_done)
    await finished.wait()
    try:
        return task.future.result()
    except Cancelled:
        raise Unavailable(CLOSED) from None


async def _call(
    engine: Engine, work: Coroutine[Any, Any, R], on_unwanted: Callable[[Future[R]], None] | None = None
) -> R:
    """Runs a call in the background. If the caller is cancelled, `on_unwanted` gets the outcome."""
    task = engine.submit(work)
    try:
        return await _result_of(task)
    except BaseException:
        engine.scheduler.cancel(task)
        if on_unwanted is not None:
            task.future.add_done_callback(on_unwanted)
        raise


def _release_unwanted(engine: Engine, outcome: Future[LeaseState]) -> None:
    if outcome.exception() is None:
        engine.release_in_background(outcome.result(), failed=True)


_client = Client.from_environment()
lock, locked, lead, leader = _client.lock, _client.locked, _client.lead, _client.leader
try_lock, attach = _client.try_lock, _client.attach
