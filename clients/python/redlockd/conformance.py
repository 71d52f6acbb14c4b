"""Does what it is told on standard input, and says what happens: for the scenarios that hold for all clients."""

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

_TIMES = ("ttl", "wait", "at_most_every", "notice")
_OTHERS = ("owner", "shared", "subtree", "slots", "reason")
_ANSWERS = {Contended: "contended", NotAllowed: "not_allowed", Invalid: "invalid", Lost: "not_held"}


class Program:
    """What is under way, by the number of the command that began it."""

    def __init__(self) -> None:
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._leases: dict[int, aio.Lease] = {}
        self._releases: dict[int, asyncio.Future[bool]] = {}
        self._is_over = False

    async def run(self) -> None:
        """Carries out commands until they end. None waits for another one."""
        commands: asyncio.Queue[Command | None] = asyncio.Queue()
        threading.Thread(target=_read, args=(asyncio.get_running_loop(), commands), daemon=True).start()
        tasks = []
        while (command := await commands.get()) is not None:
            tasks.append(asyncio.create_task(getattr(self, command["do"])(command)))
            if command["do"] in ("lock", "lead"):
                self._tasks[command["id"]] = tasks[-1]
        self._is_over = True
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _say(self, command: Command, what: str, **more: Any) -> None:
        if not self._is_over:
            print(json.dumps({"id": command["id"], "is": what, **more}), flush=True)

    def _fail(self, command: Command, error: Error) -> None:
        more = {"owner": error.owner} if isinstance(error, Contended) else {}
        self._say(command, _ANSWERS.get(type(error), "unavailable"), detail=str(error), **more)

    async def lock(self, command: Command) -> None:
        """Holds a lock until it is lost or released."""
        options = {name: command[name] / 1_000 for name in _TIMES if name in command}
        options.update({name: command[name] for name in _OTHERS if name in command}, and_=command.get("and", []))
        is_lost = False
        try:
            async with aio.lock(command["name"], **options) as lease:
                release = self._releases[command["id"]] = asyncio.get_running_loop().create_future()
                self._leases[command["id"]] = lease
                self._say(command, "held", token=lease.token, slot=lease.slot)
                try:
                    failed = await release
                except asyncio.CancelledError:
                    is_lost = not lease.is_valid
                    if is_lost:
                        # Here, and not behind the block, whose end waits for the release.
                        left = round(lease.valid_for * 1_000)
                        self._say(command, "lost", detail=str(lease._state.loss), valid_for=left)
                    raise
                await lease.release(failed=failed)
            self._say(command, "released")
        except Error as error:
            if not is_lost:
                self._fail(command, error)
        except asyncio.CancelledError:
            self._say(command, "cancelled")

    async def release(self, command: Command) -> None:
        """Gives a lock back."""
        release = self._releases.get(command["id"])
        if release is None or release.done():
            self._say(command, "not_held", detail="the lease is gone")
        else:
            release.set_result(command.get("failed", False))

    async def cancel(self, command: Command) -> None:
        """Cancels the task that waits for a lock, or leads."""
        self._tasks[command["id"]].cancel()

    async def valid(self, command: Command) -> None:
        """Says how long a lease is good for."""
        lease = self._leases[command["id"]]
        self._say(command, "valid", valid_for=round(lease.valid_for * 1_000) if lease.is_valid else 0)

    async def block(self, command: Command) -> None:
        """Keeps the event loop busy."""
        time.sleep(command["for"] / 1_000)  # noqa: ASYNC251
        self._say(command, "done")

    async def lead(self, command: Command) -> None:
        """Leads whenever it can."""

        async def work(lease: aio.Lease) -> None:
            self._say(command, "leads", token=lease.token)
            try:
                await asyncio.Event().wait()
            finally:
                self._say(command, "follows")

        try:
            await aio.lead(command["name"], work, ttl=command.get("ttl", 10_000) / 1_000)
        except Error as error:
            self._fail(command, error)
        except asyncio.CancelledError:
            self._say(command, "cancelled")

    async def leader(self, command: Command) -> None:
        """Says who has a lock."""
        try:
            self._say(command, "leader", owner=await aio.leader(command["name"]))
        except Error as error:
            self._fail(command, error)


def _read(loop: asyncio.AbstractEventLoop, commands: asyncio.Queue[Command | None]) -> None:
    for line in sys.stdin:
        loop.call_soon_threadsafe(commands.put_nowait, json.loads(line))
    loop.call_soon_threadsafe(commands.put_nowait, None)


if __name__ == "__main__":
    asyncio.run(Program().run())
