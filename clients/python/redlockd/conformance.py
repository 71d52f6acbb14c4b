"""Driver for the cross-language conformance tests.

Reads JSON commands from standard input and writes JSON events to standard output. The protocol is
described in clients/README.md.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
import time
from typing import Any

from . import aio
from .errors import Contended, Error, Invalid, Lost, NotAllowed

Command = dict[str, Any]

_DURATION_OPTIONS = ("ttl", "wait", "at_most_every", "at_most_for", "notice")
_PLAIN_OPTIONS = ("owner", "shared", "subtree", "slots", "reason")
_ERROR_EVENTS = {Contended: "contended", NotAllowed: "not_allowed", Invalid: "invalid", Lost: "not_held"}


class ConformanceDriver:
    """Runs conformance commands and tracks their tasks and leases by command ID."""

    def __init__(self) -> None:
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._leases: dict[int, aio.Lease] = {}
        #: The leases whose loss is still to be reported.
        self._watched: dict[int, aio.Lease] = {}
        self._client = aio.Client.from_environment()
        self._input_closed = False

    async def run(self) -> None:
        """Runs commands concurrently until standard input closes."""
        commands: asyncio.Queue[Command | None] = asyncio.Queue()
        threading.Thread(target=_read, args=(asyncio.get_running_loop(), commands), daemon=True).start()
        tasks = []
        while (command := await commands.get()) is not None:
            tasks.append(asyncio.create_task(self._execute(command)))
            if command["do"] in ("lock", "lead"):
                self._tasks[command["id"]] = tasks[-1]
        self._input_closed = True
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(lease.release() for lease in self._leases.values()), return_exceptions=True)
        await self._client.close()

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
            more = {"owner": error.owner, "reason": error.reason, "hold_left": hold_left}
        self._emit(command, _ERROR_EVENTS.get(type(error), "unavailable"), detail=str(error), **more)

    async def lock(self, command: Command) -> None:
        """Acquires a lock."""
        lock = self._client.lock(command["name"], **self._lease_options(command))
        self._hold(command, await (lock.try_acquire() if command.get("try") else lock.acquire()))

    async def attach(self, command: Command) -> None:
        """Takes over a detached lease."""
        self._hold(command, await self._client.attach(command["lock_id"], **self._lease_options(command)))

    def _lease_options(self, command: Command) -> dict[str, Any]:
        options = {name: command[name] / 1_000 for name in _DURATION_OPTIONS if name in command}
        options.update({name: command[name] for name in _PLAIN_OPTIONS if name in command})
        if "and" in command:
            options["and_"] = command["and"]
        loop = asyncio.get_running_loop()
        options["on_lost"] = lambda _: loop.is_closed() or loop.call_soon_threadsafe(self._report_loss, command["id"])
        return options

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

        async def work(lease: aio.Lease) -> None:
            self._emit(command, "leads", token=lease.token)
            try:
                await asyncio.Event().wait()
            finally:
                self._emit(command, "follows")

        await self._client.lead(command["name"], work, ttl=command.get("ttl", 10_000) / 1_000)

    async def leader(self, command: Command) -> None:
        """Reports the owner of a lock."""
        self._emit(command, "leader", owner=await self._client.leader(command["name"]))


def _read(loop: asyncio.AbstractEventLoop, commands: asyncio.Queue[Command | None]) -> None:
    for line in sys.stdin:
        loop.call_soon_threadsafe(commands.put_nowait, json.loads(line))
    loop.call_soon_threadsafe(commands.put_nowait, None)


if __name__ == "__main__":
    asyncio.run(ConformanceDriver().run())
