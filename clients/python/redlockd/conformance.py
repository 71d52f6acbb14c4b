"""Driver for the cross-language conformance tests.

Reads JSON commands from standard input and writes JSON events to standard output. The protocol is
described in tests/clients/README.md.
"""

import asyncio
import functools
import json
import os
import sys
import threading
import time
from typing import Any

from . import aio
from .cancel_scope import call_soon
from .errors import Contended, Error, Invalid, Lost, NotAllowed
from .testing import FakeService

Command = dict[str, Any]

_DURATION_OPTIONS = ("ttl", "wait", "at_most_every", "at_most_for", "notice")
_PLAIN_OPTIONS = ("owner", "shared", "subtree", "slots", "reason", "reentrant", "best_effort_token")
_ERROR_EVENTS = {Contended: "contended", NotAllowed: "not_allowed", Invalid: "invalid", Lost: "not_held"}


class WorkFailed(Exception):
    """The error with which work fails when a command asks for that."""


class ConformanceDriver:
    """Runs conformance commands and tracks their tasks and leases by command ID."""

    def __init__(self) -> None:
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._leases: dict[int, aio.Lease] = {}
        #: The leases whose loss is still to be reported.
        self._watched: dict[int, aio.Lease] = {}
        #: The commands that the work of each open block has yet to run.
        self._blocks: dict[int, asyncio.Queue[Command]] = {}
        self._service = FakeService()
        is_double = os.environ.get("CONFORMANCE_DOUBLE") == "1"
        connect = self._service.aio_client if is_double else aio.Client.from_environment
        # A client connects on first use.
        self._client, self._rival = connect(), connect()
        self._input_closed = False

    async def run(self) -> None:
        """Runs commands concurrently until standard input closes."""
        commands: asyncio.Queue[Command | None] = asyncio.Queue()
        threading.Thread(target=_read, args=(asyncio.get_running_loop(), commands), daemon=True).start()
        tasks = []
        while (command := await commands.get()) is not None:
            if block := self._blocks.get(command["id"] if command["do"] == "release" else command.get("within", -1)):
                block.put_nowait(command)
                continue
            tasks.append(asyncio.create_task(self._execute(command)))
            if command["do"] in ("lock", "lead"):
                self._tasks[command["id"]] = tasks[-1]
        self._input_closed = True
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(lease.release() for lease in self._leases.values()), return_exceptions=True)
        await asyncio.gather(self._client.close(), self._rival.close())

    async def _execute(self, command: Command) -> None:
        try:
            await getattr(self, command["do"])(command)
        except Error as error:
            self._fail(command, error)
        except asyncio.CancelledError:
            self._emit(command, "cancelled")

    def _emit(self, command: Command, event: str, **more: Any) -> None:
        if not self._input_closed:
            print(json.dumps({"id": command["id"], "is": event, **more}), flush=True)

    def _fail(self, command: Command, error: Error) -> None:
        more: dict[str, Any] = {}
        if isinstance(error, Contended):
            hold_left = None if error.hold_left is None else round(error.hold_left * 1_000)
            more = {"name": error.name, "owner": error.owner, "reason": error.reason, "hold_left": hold_left}
        self._emit(command, _ERROR_EVENTS.get(type(error), "unavailable"), detail=str(error), **more)

    def _client_for(self, command: Command) -> aio.Client:
        return self._rival if command.get("rival") else self._client

    async def lock(self, command: Command) -> None:
        """Acquires a lock."""
        lock = self._client_for(command).lock(command["name"], **self._lease_options(command))
        if command.get("block"):
            await self._run_block(command, lock)
        else:
            self._hold(command, await (lock.try_acquire() if command.get("try") else lock.acquire()))

    async def _run_block(self, command: Command, lock: aio.Lock) -> None:
        """Holds a lock in a block until the `release` command."""
        number, event = command["id"], "released"
        inbox: asyncio.Queue[Command] = asyncio.Queue()
        try:
            async with lock as lease:
                self._blocks[number] = inbox
                self._hold(command, lease)
                while (request := await self._next_request(inbox))["do"] != "release":
                    await self._execute(request)
                self._report_loss(number)
                self._watched.pop(number, None)
                if request.get("failed"):
                    raise WorkFailed
        except WorkFailed:
            pass
        except Lost:
            if number not in self._blocks:
                raise
            event = "not_held"
        finally:
            self._blocks.pop(number, None)
        self._emit(command, event)

    async def _next_request(self, inbox: asyncio.Queue[Command]) -> Command:
        """Waits for a command. The work outlasts a loss, because the suite decides when it ends."""
        while True:
            try:
                return await inbox.get()
            except asyncio.CancelledError:
                if self._input_closed:
                    raise

    async def attach(self, command: Command) -> None:
        """Takes over a detached lease."""
        self._hold(command, await self._client_for(command).attach(command["lock_id"], **self._lease_options(command)))

    def _lease_options(self, command: Command) -> dict[str, Any]:
        report = functools.partial(call_soon, asyncio.get_running_loop(), self._report_loss, command["id"])
        return {**_parse_options(command), "on_lost": lambda _: report()}

    def _hold(self, command: Command, lease: aio.Lease | None) -> None:
        if lease is None:
            self._emit(command, "busy")
            return
        self._leases[command["id"]] = self._watched[command["id"]] = lease
        self._emit(command, "held", token=lease.token, slot=lease.slot)

    def _report_loss(self, number: int) -> None:
        lease = self._watched.get(number)
        if lease is not None and not lease.is_valid:
            del self._watched[number]
            self._emit({"id": number}, "lost", detail=str(lease._state.loss), valid_for=round(lease.valid_for * 1_000))

    async def release(self, command: Command) -> None:
        """Releases the lease that was acquired under the command's ID."""
        self._report_loss(command["id"])
        was_held = self._watched.pop(command["id"], None) is not None
        if command["id"] in self._leases:
            await self._leases[command["id"]].release(failed=command.get("failed", False))
        self._emit(command, "released" if was_held else "not_held")

    async def downgrade(self, command: Command) -> None:
        """Converts an exclusive lease to a shared one."""
        await self._leases[command["id"]].downgrade()
        self._emit(command, "downgraded")

    async def detach(self, command: Command) -> None:
        """Stops renewing a lease and reports its lock ID."""
        lock_id = self._leases[command["id"]].detach()
        del self._watched[command["id"]]
        self._emit(command, "detached", lock_id=lock_id)

    async def close(self, command: Command) -> None:
        """Closes the client."""
        await self._client.close()
        for number in list(self._watched):
            self._report_loss(number)
        self._emit(command, "closed")

    async def cancel(self, command: Command) -> None:
        """Cancels a `lock` or `lead` command."""
        self._tasks[command["id"]].cancel()
        # The grant may have arrived first. Cancelling then releases it, as leaving a block would.
        if lease := self._watched.pop(command["id"], None):
            await lease.release(failed=True)
            self._emit(command, "cancelled")

    async def valid(self, command: Command) -> None:
        """Reports the remaining validity of a lease."""
        lease = self._leases[command["id"]]
        self._emit(command, "valid", valid_for=round(lease.valid_for * 1_000) if lease.is_valid else 0)

    async def block(self, command: Command) -> None:
        """Blocks the event loop for the given time."""
        time.sleep(command["for"] / 1_000)  # noqa: ASYNC251
        self._emit(command, "done")

    async def lead(self, command: Command) -> None:
        """Takes part in a leader election until cancelled."""
        options = _parse_options(command)

        async def wait_as_leader(lease: aio.Lease) -> None:
            self._emit(command, "leads", token=lease.token)
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                if lease.is_valid or "on_loss" not in command:
                    raise
                if command["on_loss"] == "error":
                    raise WorkFailed from None
            finally:
                self._emit(command, "follows")

        async def work(lease: aio.Lease) -> None:
            if "inner" not in command:
                return await wait_as_leader(lease)
            async with self._client.lock(command["inner"], ttl=options.get("ttl", 10)):
                return await wait_as_leader(lease)

        try:
            await self._client.lead(command["name"], work, **options)
        except (WorkFailed, Lost) as error:
            self._emit(command, "failed", detail=repr(error))

    async def leader(self, command: Command) -> None:
        """Reports the owner of a lock."""
        self._emit(command, "leader", owner=await self._client_for(command).leader(command["name"]))

    async def force_release(self, command: Command) -> None:
        """Frees a lock by its name."""
        self._emit(command, "forced", was_held=await self._client_for(command).force_release(command["name"]))

    async def lose(self, command: Command) -> None:
        """Makes the test double end the leases on a name."""
        self._service.lose(command["name"])
        self._emit(command, "done")

    async def outage(self, command: Command) -> None:
        """Starts or ends an outage of the test double, or only of its counter server."""
        if command.get("counter"):
            self._service.issues_tokens = not command["on"]
        else:
            self._service.is_available = not command["on"]
        self._emit(command, "done")


def _parse_options(command: Command) -> dict[str, Any]:
    options = {name: command[name] / 1_000 for name in _DURATION_OPTIONS if name in command}
    options.update({name: command[name] for name in _PLAIN_OPTIONS if name in command})
    if "and" in command:
        options["and_"] = command["and"]
    return options


def _read(loop: asyncio.AbstractEventLoop, commands: asyncio.Queue[Command | None]) -> None:
    for line in sys.stdin:
        loop.call_soon_threadsafe(commands.put_nowait, json.loads(line))
    loop.call_soon_threadsafe(commands.put_nowait, None)


if __name__ == "__main__":
    asyncio.run(ConformanceDriver().run())
