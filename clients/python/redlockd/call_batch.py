"""Combines the acquires, or the releases, that are ready at the same moment into a CallBatch request.

A batch waits neither for a timer nor for an earlier batch. Its response arrives with its slowest
call, so calls share a batch only if they have the same method and routing prefix.
"""

import contextlib
import copy
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, NamedTuple

from . import clock
from .background import Scheduler, Task
from .batch import MAX_BATCH_BYTES, MAX_BATCH_LENGTH
from .coroutines import Wait
from .errors import Error, Unavailable
from .messages import ACQUIRE, CALL_BATCH, FIELD_ERRORS, RELEASE, Message, encode
from .proxy import CALL_TIMEOUT, BatchRejected, Proxy, with_doubt

#: The time just before a request was sent, and its response.
type Reply = tuple[float, Message]

#: A function that returns the response to a cancelled call, or `None` if none arrives.
type ReceiveLate = Callable[[], Awaitable[Message | None]]

#: A handler for a sent call without a known result. Without a function, no response can follow.
type OnUnknownResult = Callable[[Proxy, ReceiveLate | None], None]

#: The response to an acquire with a wait that was not granted at once.
MUST_QUEUE: Message = {"mustQueue": {}}

# The most turns of the scheduler for which a batch that keeps growing stays open.
_MAX_TURNS = 4

_MAX_PREFIXES = 256
_FIELDS = {ACQUIRE: "acquire", RELEASE: "release"}
_ENVELOPE = b'{"calls":[%b]}'


class _Lane(NamedTuple):
    """The properties that all calls of a batch have in common."""

    proxy: Proxy
    method: str
    prefix: str


class _Call:
    """An acquire or release in a batch."""

    __slots__ = ("encoded", "message", "outcome", "task")

    def __init__(self, method: str, message: Message, task: Task[Any] | None) -> None:
        self.message = message
        self.encoded = encode({_FIELDS[method]: message})
        #: The task that waits for the outcome, if any.
        self.task = task
        #: The result, once the batch has ended. `None` then means that the call has not run.
        self.outcome: Reply | Error | None = None


class _Batch:
    """The calls of one request."""

    def __init__(self) -> None:
        self.calls: list[_Call] = []
        #: An upper bound on the length of the request's body.
        self.size = len(_ENVELOPE)
        #: The time at which the calls were sent, or `None` before that.
        self.sent: float | None = None
        self.has_ended = False

    def has_room_for(self, call: _Call) -> bool:
        return len(self.calls) < MAX_BATCH_LENGTH and self.size + len(call.encoded) < MAX_BATCH_BYTES


class CallBatcher:
    """The batches of one client, which exist only on its background thread."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        #: The unsent batches that further calls can join.
        self._open: dict[_Lane, _Batch] = {}
        #: The routing prefixes that a proxy has reported, longest first.
        self._prefixes: list[str] = []
        #: The number of acquires in batches that would otherwise wait at a proxy.
        self.calls_with_wait = 0
        self._is_suspended = False

    @contextlib.contextmanager
    def suspend(self) -> Iterator[None]:
        """Sends calls singly while one of them blocks the background thread, which would send its batch."""
        was_suspended, self._is_suspended = self._is_suspended, True
        try:
            yield
        finally:
            self._is_suspended = was_suspended

    def can_batch(self, proxy: Proxy) -> bool:
        """Returns whether a call that starts now may find others with which to share a request."""
        scheduler = self._scheduler
        if scheduler.current is None or not scheduler.is_current_thread or self._is_suspended:
            return False
        return bool(self._open or scheduler.has_backlog) and proxy.accepts(CALL_BATCH)

    async def call(
        self,
        proxy: Proxy,
        method: str,
        name: str,
        message: Message,
        timeout: float,
        on_unknown_result: OnUnknownResult | None = None,
    ) -> Reply | None:
        """Works like `Proxy.call` for the lock `name`. Returns `None` if the call must be sent singly."""
        call = _Call(method, message, self._scheduler.current)
        batch = self._join(_Lane(proxy, method, self._find_prefix(name)), call)
        self.calls_with_wait += "wait" in message
        try:
            await self._wait(batch, timeout)
            if not batch.has_ended:
                raise with_doubt(Unavailable(f"{proxy}: the request timed out"), batch.sent is not None)
        except BaseException:
            call.task = None
            if batch.sent is None:
                batch.calls.remove(call)
            elif on_unknown_result is not None:
                on_unknown_result(proxy, lambda: self._receive_late(batch, call))
            raise
        finally:
            self.calls_with_wait -= "wait" in message

        if isinstance(call.outcome, Error):
            if on_unknown_result is not None and _is_unknown(call.outcome):
                on_unknown_result(proxy, None)
            raise call.outcome
        return call.outcome

    def _find_prefix(self, name: str) -> str:
        """Returns the longest known prefix of a lock name, or an empty string."""
        # The prefix `//eu/` also matches the path `//eu` itself.
        path = f"{name}/" if name.startswith("//") else name
        for prefix in self._prefixes:
            if path.startswith(prefix):
                return prefix
        return ""

    def _join(self, lane: _Lane, call: _Call) -> _Batch:
        batch = self._open.get(lane)
        if batch is None or not batch.has_room_for(call):
            batch = self._open[lane] = _Batch()
            self._scheduler.spawn(self._run(lane, batch))
        batch.calls.append(call)
        batch.size += len(call.encoded) + len(",")
        return batch

    async def _wait(self, batch: _Batch, timeout: float) -> None:
        """Waits for the end of a batch, or for a call's timeout if that is shorter than the batch's."""
        limit, joined = timeout if timeout < CALL_TIMEOUT else math.inf, clock.now()
        while not batch.has_ended and clock.now() < (deadline := (batch.sent or joined) + limit):
            await Wait(deadline)

    async def _receive_late(self, batch: _Batch, call: _Call) -> Message | None:
        """Returns the response to a cancelled call, which is empty if it has not run, or else `None`."""
        call.task = self._scheduler.current
        await self._wait(batch, math.inf)
        if isinstance(call.outcome, Error):
            return None if _is_unknown(call.outcome) else {}
        return call.outcome[1] if call.outcome else {}

    async def _run(self, lane: _Lane, batch: _Batch) -> None:
        """Sends a batch, unless it has only one call, and wakes its callers."""
        try:
            await self._collect(batch)
            if len(batch.calls) > 1:
                await self._send(lane, batch)
        except BatchRejected as rejection:
            known = list(dict.fromkeys([*self._prefixes, *rejection.prefixes]))
            self._prefixes = sorted(known[:_MAX_PREFIXES], key=len, reverse=True)
        except Error as error:
            if isinstance(error, Unavailable):
                error._is_response = False  # Some calls may have finished before the batch failed.
            for call in batch.calls:
                call.outcome = copy.copy(error)
        finally:
            self._close(lane, batch)
            batch.has_ended = True
            for call in batch.calls:
                if call.task is not None:
                    self._scheduler.end_sleep(call.task)

    async def _collect(self, batch: _Batch) -> None:
        """Lets other threads run for as long as their calls join a batch."""
        for _ in range(_MAX_TURNS):
            length = len(batch.calls)
            await Wait(clock.now())
            if len(batch.calls) <= length:
                return

    def _close(self, lane: _Lane, batch: _Batch) -> None:
        if self._open.get(lane) is batch:
            del self._open[lane]

    async def _send(self, lane: _Lane, batch: _Batch) -> None:
        proxy, field = lane.proxy, _FIELDS[lane.method]
        messages: list[Message] = []

        def encode_batch() -> bytes:
            # Until the batch has a connection, calls can join it and cancelled ones can leave.
            self._close(lane, batch)
            batch.sent = clock.now()
            messages.extend(call.message for call in batch.calls)
            return _ENVELOPE % b",".join(call.encoded for call in batch.calls)

        sent, response = await proxy.call(lane.method, {"calls": messages}, CALL_TIMEOUT, encode_batch=encode_batch)
        try:
            results = response.get("results", [])
            errors = proxy.parse_batch_failures(results, messages)
            for index, (call, result) in enumerate(zip(batch.calls, results, strict=True)):
                call.outcome = errors.get(index) or (sent, _parse_result(result, field, call.message))
        except FIELD_ERRORS:
            raise with_doubt(proxy.invalid_response(), True) from None


def _parse_result(result: Message, field: str, request: Message) -> Message:
    """Returns the response in a result that has not failed. Raises one of `FIELD_ERRORS` if invalid."""
    if "mustQueue" in result and "wait" in request:
        return MUST_QUEUE
    response = result[field]
    if not isinstance(response, dict):
        raise TypeError("the response is not an object")
    return response


def _is_unknown(error: Error) -> bool:
    """Returns whether a call may have succeeded despite its error."""
    return isinstance(error, Unavailable) and error._is_in_doubt and not error._is_response
