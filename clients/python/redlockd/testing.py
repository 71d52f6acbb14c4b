"""An in-memory lock service for the tests of programs that use redlockd.

    service = FakeService()
    client = service.client()
    service.hold("report", owner="another host")
    assert client.try_lock("report") is None

The clients are the real ones, and only the network and the proxy are replaced. The service has the
lock types, wait queue and request limits of one proxy. It has no access control or capacity limits.
"""

import contextlib
import threading
import weakref
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from . import _client, aio, clock
from .background import Scheduler
from .base import BaseClient
from .callbacks import OnRenewalError
from .client import Client
from .config import Address, Credentials
from .coroutines import Wait
from .engine import Engine
from .errors import Invalid, Unavailable
from .fake_limits import DEFAULT_MAX_HOLD, DEFAULT_MAX_TTL
from .fake_table import Entry, LockTable
from .messages import (
    ACQUIRE,
    CALL_BATCH,
    CHECK,
    NOT_HELD,
    RELEASE,
    RENEW,
    RENEW_BATCH,
    REVOKE,
    Message,
    parse_duration,
    parse_error,
)
from .options import to_seconds
from .proxy import Proxy

__all__ = ["FakeService"]


# Seconds between a waiting request's checks for its grant.
_POLL_INTERVAL = 0.005


class FakeService:
    """A lock service in this process's memory. All clients of one service share its locks."""

    def __init__(
        self, *, max_ttl: float | timedelta = DEFAULT_MAX_TTL, max_hold: float | timedelta = DEFAULT_MAX_HOLD
    ) -> None:
        """Creates a service. The arguments match `limits.max_ttl` and `limits.max_hold`."""
        #: Set this to false to simulate an outage. Calls then raise `Unavailable` as soon as their
        #: `wait` ends, and held leases are lost when they expire.
        self.is_available = True
        self._mutex = threading.RLock()
        self._table = LockTable(to_seconds("max_ttl", max_ttl), to_seconds("max_hold", max_hold))
        self._engines: weakref.WeakSet[Engine] = weakref.WeakSet()

    @property
    def issues_tokens(self) -> bool:
        """Whether grants have fencing tokens. Set this to false to simulate an outage of the counter server.

        An acquire with `best_effort_token` then gets a lease without a token, and any other raises
        `Unavailable`. Held leases are not affected.
        """
        return self._table.issues_tokens

    @issues_tokens.setter
    def issues_tokens(self, value: bool) -> None:
        self._table.issues_tokens = value

    def client(self, *, on_renewal_error: OnRenewalError | None = None) -> Client:
        """Returns a synchronous client of this service."""
        return self._connect(Client(on_renewal_error=on_renewal_error))

    def aio_client(self, *, on_renewal_error: OnRenewalError | None = None) -> aio.Client:
        """Returns an asyncio client of this service."""
        return self._connect(aio.Client(on_renewal_error=on_renewal_error))

    @contextlib.contextmanager
    def as_default(self) -> Iterator[FakeService]:
        """Directs module-level functions such as `redlockd.lock` to this service for a block."""
        saved = [(client, vars(client).copy()) for client in (_client, aio._client)]
        for client, _ in saved:
            client._engines = {}
            self._connect(client)
        try:
            yield self
        finally:
            for client, attributes in saved:
                engine = client._begin_close()
                vars(client).update(attributes)
                if engine:
                    engine.close().result()

    def hold(self, name: str, *, owner: str = "another client") -> None:
        """Simulates contention: another client takes the lock, until `free` is called."""
        with self._mutex:
            self.free(name)
            self._table.add(Entry([name], owner))

    def lose(self, name: str) -> None:
        """Simulates a loss: each lease on `name` ends and gets its loss signal at once.

        Raises `Invalid` if the lock is not held, because the test would then check nothing.
        """
        with self._mutex:
            self._table.expire()
            if not any(entry.covers(name) for entry in self._table.entries.values()):
                raise Invalid(f"lose: {name!r} is not held; acquire it first")
            self.free(name)

    def free(self, name: str) -> None:
        """Makes a lock available: ends `hold`, an `at_most_every` period and any lease on it."""
        with self._mutex:
            ended = {lock_id for lock_id, entry in self._table.entries.items() if entry.covers(name)}
            for state in [state for engine in self._engines for state in list(engine.leases)]:
                if state.lock_id in ended:
                    state.record_loss(clock.now(), NOT_HELD)
            for lock_id in ended:
                self._table.remove(lock_id)

    def holder(self, name: str) -> str | None:
        """Returns the owner label of the lock's holder, or `None` if the lock is free."""
        with self._mutex:
            self._table.expire()
            entry = self._table.holder(name)
            return None if entry is None else entry.owner

    def _connect[C: BaseClient](self, client: C) -> C:
        hook = client._on_renewal_error

        def create_engine() -> Engine:
            engine = Engine(lambda scheduler: [_FakeProxy(self, scheduler)], None, hook)
            engine.manager.retry_timeout = 0.0
            with self._mutex:
                self._engines.add(engine)
            return engine

        client._engine_factory = create_engine
        return client

    @contextlib.contextmanager
    def _open_table(self) -> Iterator[LockTable]:
        """Locks the table for one request, and then serves the waiters. Fails during an outage."""
        if not self.is_available:
            raise Unavailable("the fake service is unavailable")
        with self._mutex:
            self._table.expire()
            yield self._table
            self._table.serve_queue()

    def _handle(self, method: str, request: Message) -> Message:
        """Returns the response to any request except Acquire."""
        with self._open_table() as table:
            if method == RENEW:
                return table.renew(request)
            if method == RENEW_BATCH:
                return {"results": [table.renew(each) for each in request["renewals"]]}
            if method == RELEASE:
                return table.release(request)
            if method == CHECK:
                return table.check(request)
            if method == REVOKE:
                return table.revoke(request)
            return table.get(request)

    async def _acquire(self, request: Message) -> tuple[float, Message]:
        """Returns the start of the lease's validity, and the response to an Acquire request."""
        if "abandon" in request:
            return clock.now(), {"contended": {}}
        deadline = clock.now() + parse_duration(request.get("wait"))
        with self._open_table() as table:
            waiter = table.enqueue(request)
            if "wait" not in request:
                table.dequeue(waiter)
        try:
            while waiter.is_waiting and clock.now() < deadline:
                await Wait(min(clock.now() + _POLL_INTERVAL, deadline))
                with self._open_table():
                    pass
            with self._mutex:
                table.dequeue(waiter)
            if "code" in waiter.response:
                raise parse_error(waiter.response, request, None)
            return waiter.response.get("grantedAt", deadline), waiter.response
        except BaseException:
            with self._mutex:
                table.dequeue(waiter)
                if "granted" in waiter.response:
                    table.release(waiter.response["granted"])
            raise


class _FakeProxy(Proxy):
    """Passes calls to a `FakeService` instead of the network."""

    def __init__(self, service: FakeService, scheduler: Scheduler) -> None:
        super().__init__(Address("fake"), Credentials(), scheduler)
        self._service = service

    def accepts(self, batch_method: str) -> bool:
        return batch_method != CALL_BATCH

    async def call(self, method: str, message: Message, *unused: Any, **also_unused: Any) -> tuple[float, Message]:
        if method == ACQUIRE:
            return await self._service._acquire(message)
        return clock.now(), self._service._handle(method, message)
