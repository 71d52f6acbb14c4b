"""Runs the conformance commands `lock` and `release` on a gRPC stub, with unary calls or in a session."""

import asyncio
import importlib
import itertools
import json
import os
import sys
from collections.abc import Coroutine
from datetime import timedelta
from typing import Any

Command = dict[str, Any]

grpc: Any = importlib.import_module("grpc")
messages, services = grpc.protos_and_services("lock.proto")


def start(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Starts a task whose failure ends the driver."""

    def exit_on_failure(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception():
            print(f"{sys.argv[1]}: {task.exception()}", file=sys.stderr, flush=True)
            os._exit(1)  # A normal exit would wait for the thread that reads the commands.

    task = asyncio.create_task(work)
    task.add_done_callback(exit_on_failure)
    return task


def emit(number: int, event: str) -> None:
    """Prints an event of the command with this ID."""
    print(json.dumps({"id": number, "is": event}), flush=True)


def acquire_request(command: Command) -> Any:
    """Converts the lock options to an `AcquireRequest`."""
    modes = {"shared": "SHARED", "and": "ALL", "subtree": "ALL", "at_most_every": "HOLD"}
    return messages.AcquireRequest(
        name=command["name"],
        ttl=timedelta(milliseconds=command["ttl"]),
        wait=timedelta(milliseconds=command["wait"]),
        mode=next((f"LOCK_MODE_{mode}" for option, mode in modes.items() if command.get(option)), None),
        more_names=command.get("and"),
        subtree=command.get("subtree"),
        slots=command.get("slots"),
        hold_for=timedelta(milliseconds=command["at_most_every"]) if "at_most_every" in command else None,
    )


class Unary:
    """A caller that renews each lease after a third of its TTL."""

    def __init__(self, stub: Any) -> None:
        self._stub = stub
        self._leases: dict[int, tuple[str, asyncio.Task[None]]] = {}

    async def lock(self, number: int, request: Any) -> None:
        """Acquires a lock."""
        response = await self._stub.Acquire(request)
        if lock_id := response.granted.lock_id:
            self._leases[number] = lock_id, start(self._renew(number, lock_id, request.ttl))
        emit(number, "held" if lock_id else "contended")

    async def release(self, number: int, keep_for: Any) -> None:
        """Releases a lock."""
        lock_id, renewals = self._leases.pop(number)
        renewals.cancel()
        response = await self._stub.Release(messages.ReleaseRequest(lock_id=lock_id, keep_for=keep_for))
        emit(number, "released" if response.outcome == messages.RELEASE_OUTCOME_RELEASED else "not_held")

    async def _renew(self, number: int, lock_id: str, ttl: Any) -> None:
        while True:
            await asyncio.sleep(ttl.ToTimedelta().total_seconds() / 3)
            if (await self._stub.Renew(messages.RenewRequest(lock_id=lock_id, ttl=ttl))).HasField("lost"):
                return emit(number, "lost")


class Session:
    """A caller whose leases the proxy renews."""

    def __init__(self, stub: Any) -> None:
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self._sequence = itertools.count(1)
        self._leases: dict[int, int] = {}
        self._commands: dict[int, int] = {}
        self._send(open={})
        self._running = start(self._read(stub.Session(self._stream()))), start(self._keep_alive())

    async def lock(self, number: int, request: Any) -> None:
        """Sends an acquire."""
        self._leases[number] = self._send(acquire={"request": request})
        self._commands[self._leases[number]] = number

    async def release(self, number: int, keep_for: Any) -> None:
        """Sends a release."""
        self._send(release={"lease": self._leases.pop(number), "keep_for": keep_for})

    def _send(self, **message: object) -> int:
        sequence = next(self._sequence)
        self._requests.put_nowait(messages.SessionRequest(seq=sequence, **message))
        return sequence

    async def _stream(self) -> Any:
        while True:
            yield await self._requests.get()

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(1)
            self._send(keep_alive={})

    async def _read(self, responses: Any) -> None:
        async for response in responses:
            kind = response.WhichOneof("message")
            if kind == "granted":
                emit(self._commands[response.granted.lease], "held")
            elif kind == "released" and response.released.outcome == messages.RELEASE_OUTCOME_RELEASED:
                emit(self._commands[response.released.lease], "released")
            elif kind not in ("opened", "renewed", "at_risk"):
                raise RuntimeError(response)


async def main() -> None:
    """Runs the commands on standard input concurrently."""
    stub = services.LockServiceStub(grpc.aio.insecure_channel(os.environ["REDLOCKD_SERVER"].removeprefix("http://")))
    caller = Session(stub) if sys.argv[1] == "session" else Unary(stub)
    holds, tasks = {}, []

    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        number = command["id"]
        if command["do"] == "lock":
            request = acquire_request(command)
            holds[number] = request.hold_for
            tasks.append(start(caller.lock(number, request)))
        else:
            tasks.append(start(caller.release(number, None if command["failed"] else holds[number])))


if __name__ == "__main__":
    asyncio.run(main())
