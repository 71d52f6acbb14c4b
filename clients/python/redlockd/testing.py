"""An in-memory lock service for the tests of programs that use redlockd.

    service = FakeService()
    client = service.client()
    service.hold("report", owner="another host")
    assert client.try_lock("report") is None

The clients are the real ones, and only the network and the proxy are replaced. The service has no
wait queue order, access control or limits, and validates little.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import threading
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

from . import _client, aio, clock
from .background import Scheduler
from .base import BaseClient
from .callbacks import OnRenewalError
from .client import Client
from .config import Address, Credentials
from .coroutines import Wait
from .engine import Engine
from .errors import Invalid, Unavailable
from .messages import ACQUIRE, CHECK, NOT_HELD, RELEASE, RENEW, RENEW_BATCH, Message, format_duration, parse_duration
from .proxy import Proxy

__all__ = ["FakeService"]

C = TypeVar("C", bound=BaseClient)

# Seconds between a waiting request's attempts.
_POLL_INTERVAL = 0.005


@dataclass
class _Entry:
    """A lease, or the minimum hold that remains of one."""

    names: list[str]
    owner: str
    end: float
    token: int = 0
    is_shared: bool = False
    is_subtree: bool = False
    reason: str = ""

    def covers(self, name: str) -> bool:
        return any(name == own or (self.is_subtree and name.startswith(f"{own}/")) for own in self.names)

    def conflicts_with(self, other: _Entry) -> bool:
        overlaps = any(map(self.covers, other.names)) or any(map(other.covers, self.names))
        return overlaps and not (self.is_shared and other.is_shared)


class FakeService:
    """A lock service in this process's memory. All clients of one service share its locks."""

    def __init__(self) -> None:
        #: Set this to false to simulate an outage. Calls then raise `Unavailable` as soon as their
        #: `wait` ends, and held leases are lost when they expire.
        self.is_available = True
        self._mutex = threading.RLock()
        self._entries: dict[str, _Entry] = {}
        self._tokens = itertools.count(1)
        self._engines: weakref.WeakSet[Engine] = weakref.WeakSet()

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
                closing = client._begin_close()
                vars(client).update(attributes)
                if closing:
                    closing.future.result()

    def hold(self, name: str, *, owner: str = "another client") -> None:
        """Simulates contention: another client takes the lock, until `free` is called."""
        with self._mutex:
            self.free(name)
            self._entries[f"held-{next(self._tokens)}"] = _Entry([name], owner, math.inf)

    def lose(self, name: str) -> None:
        """Simulates a loss: each lease on `name` ends and gets its loss signal at once.

        Raises `Invalid` if the lock is not held, because the test would then check nothing.
        """
        with self._mutex:
            if self.holder(name) is None:
                raise Invalid(f"lose: {name!r} is not held; acquire it first")
            self.free(name)

    def free(self, name: str) -> None:
        """Makes a lock available: ends `hold`, an `at_most_every` period and any lease on it."""
        with self._mutex:
            ended = {lock_id for lock_id, entry in self._entries.items() if entry.covers(name)}
            for state in [state for engine in self._engines for state in list(engine.leases)]:
                if state.lock_id in ended:
                    state.record_loss(clock.now(), NOT_HELD)
            for lock_id in ended:
                del self._entries[lock_id]

    def holder(self, name: str) -> str | None:
        """Returns the owner label of the lock's holder, or `None` if the lock is free."""
        with self._mutex:
            return next((entry.owner for entry in self._live_entries().values() if entry.covers(name)), None)

    def _connect(self, client: C) -> C:
        hook = client._on_renewal_error

        def create_engine() -> Engine:
            engine = Engine(lambda scheduler: [_FakeProxy(self, scheduler)], None, hook)
            engine.manager.retry_timeout = 0.0
            with self._mutex:
                self._engines.add(engine)
            return engine

        client._engine_factory = create_engine
        return client

    def _live_entries(self) -> dict[str, _Entry]:
        self._entries = {lock_id: entry for lock_id, entry in self._entries.items() if entry.end > clock.now()}
        return self._entries

    def _handle(self, method: str, request: Message) -> Message:
        """Returns the response that a proxy would give to a request that does not wait."""
        if not self.is_available:
            raise Unavailable("the fake service is unavailable")
        with self._mutex:
            entries = self._live_entries()
            entry = entries.get(request.get("lockId", ""))
            if method == ACQUIRE:
                return self._acquire(request)
            if method == RENEW:
                return _renew(entry, request)
            if method == RENEW_BATCH:
                return {"results": [_renew(entries.get(each["lockId"]), each) for each in request["renewals"]]}
            if method == RELEASE:
                return self._release(request) if entry else {"outcome": "RELEASE_OUTCOME_NOT_HELD"}
            if method == CHECK:
                return {"held": {"name": entry.names[0], "fencingToken": entry.token}} if entry else {"notHeld": {}}
            owner = self.holder(request["name"])
            return {"free": {}} if owner is None else {"held": {"owner": owner}}

    def _acquire(self, request: Message) -> Message:
        for slot in range(request.get("slots", 1)):
            wanted = _Entry(
                [f"{request['name']}#{slot}" if slot else request["name"], *request.get("moreNames", ())],
                request["owner"],
                clock.now() + parse_duration(request["ttl"]),
                is_shared=request.get("mode") == "LOCK_MODE_SHARED",
                is_subtree=request.get("subtree", False),
            )
            blocker = next((entry for entry in self._entries.values() if entry.conflicts_with(wanted)), None)
            if blocker is None:
                wanted.token, wanted.reason = next(self._tokens), request.get("reason", "")
                lock_id = f"lease-{wanted.token}"
                self._entries[lock_id] = wanted
                grant = {"lockId": lock_id, "fencingToken": wanted.token, "validity": request["ttl"], "slot": slot}
                return {"granted": grant}
        assert blocker is not None, "a request has at least one slot"
        contended = {"owner": blocker.owner, "name": next(filter(blocker.covers, request.get("moreNames", ())), "")}
        if blocker.end < math.inf:
            contended["retryAfter"] = format_duration(max(blocker.end - clock.now(), 0.0))
            if not blocker.token:
                contended.update(holdLeft=contended["retryAfter"], reason=blocker.reason)
        return {"contended": contended}

    def _release(self, request: Message) -> Message:
        entry = self._entries.pop(request["lockId"])
        if "keepFor" in request:
            entry.end, entry.token = clock.now() + parse_duration(request["keepFor"]), 0
            self._entries[f"held-{next(self._tokens)}"] = entry
        return {"outcome": "RELEASE_OUTCOME_RELEASED"}


def _renew(entry: _Entry | None, request: Message) -> Message:
    if entry is None:
        return {"lost": {}}
    entry.end = max(entry.end, clock.now() + parse_duration(request["ttl"]))
    entry.is_shared = entry.is_shared or request.get("downgrade", False)
    return {"renewed": {"validity": request["ttl"]}}


class _FakeProxy(Proxy):
    """Passes calls to a `FakeService` instead of the network."""

    def __init__(self, service: FakeService, scheduler: Scheduler) -> None:
        super().__init__(Address("fake"), Credentials(), scheduler)
        self._service = service

    async def call(self, method: str, message: Message, *unused: Any, **also_unused: Any) -> tuple[float, Message]:
        deadline = clock.now() + parse_duration(message.get("wait"))
        while True:
            sent = clock.now()
            response = self._service._handle(method, message)
            if "contended" not in response or sent >= deadline:
                return sent, response
            await Wait(min(sent + _POLL_INTERVAL, deadline))
