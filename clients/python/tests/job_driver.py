"""The job driver of the fault table, for the API that its argument names: `sync` or `asyncio`.

The protocol is described in tests/clients/README.md. Each job has its own process, because only a
signal to the main thread can cancel a synchronous call.
"""

import asyncio
import contextlib
import gc
import json
import logging
import os
import signal
import sys
import threading
from typing import Any, NoReturn

import redlockd
from redlockd import aio
from redlockd.conformance import Command, WorkFailed, _parse_options

RESULTS: dict[type[BaseException], str] = {
    WorkFailed: "failed",
    redlockd.Lost: "not_held",
    redlockd.Unavailable: "unavailable",
    KeyboardInterrupt: "cancelled",
    asyncio.CancelledError: "cancelled",
}


class Job:
    """One job with its own client."""

    def __init__(self, command: Command) -> None:
        self._command = command
        self._name: str = command["name"]
        self._options: dict[str, Any] = _parse_options(command)
        self._may_finish = threading.Event()
        self._may_start = threading.Event()
        self._starts = 0

    def run(self, api: str, actions: int) -> NoReturn:
        """Runs the job. The process exits when the pipe `actions` closes."""
        signal.signal(signal.SIGINT, signal.default_int_handler)
        client = (aio.Client if api == "asyncio" else redlockd.Client)(self._command["servers"])
        try:
            threading.Thread(target=self._read, args=(actions, threading.get_ident(), client)).start()
            self._emit("ready")
            self._may_start.wait()
            if isinstance(client, aio.Client):
                asyncio.run(self._run_async(client))
            else:
                self._run_sync(client)
            self._emit("done")
        except BaseException as error:
            self._emit(RESULTS.get(type(error), repr(error)))
        while True:
            signal.pause()

    def _read(self, actions: int, main_thread: int, client: redlockd.Client | aio.Client) -> None:
        for action in os.fdopen(actions):
            if action == "start\n":
                self._may_start.set()
            elif action == "finish\n":
                self._may_finish.set()
            elif action == "shutdown\n":
                threading.Thread(target=_close, args=(client,)).start()
            else:
                signal.pthread_kill(main_thread, signal.SIGINT)
        os._exit(0)

    def _emit(self, event: str) -> None:
        # One write, because all jobs share the output.
        os.write(1, json.dumps({"id": self._command["id"], "is": event}).encode() + b"\n")

    def _start_work(self) -> bool:
        """Reports a start of the work, and returns whether it is the first."""
        self._emit("started")
        self._starts += 1
        return self._starts == 1

    def _end_work(self) -> None:
        if self._command["failed"]:
            raise WorkFailed

    def _run_sync(self, client: redlockd.Client) -> None:
        losses: list[redlockd.Lost] = []

        def on_lost(loss: redlockd.Lost) -> None:
            self._emit("lost")
            if self._command["stops"]:
                losses.append(loss)
                self._may_finish.set()

        def work(_: object = None) -> None:
            if self._start_work():
                self._may_finish.wait()
                if losses:
                    raise losses[0]
                self._end_work()

        if self._command.get("lead"):
            client.lead(self._name, work, on_lost=on_lost, **self._options)
            return
        lock = client.lock(self._name, on_lost=on_lost, **self._options)
        with lock, lock if self._command.get("reentrant") else contextlib.nullcontext():
            work()

    async def _run_async(self, client: aio.Client) -> None:
        if self._command.get("lead"):
            await client.lead(self._name, self._work_async, **self._options)
            return
        lock = client.lock(self._name, **self._options)
        async with lock as lease, lock if self._command.get("reentrant") else contextlib.AsyncExitStack():
            await self._work_async(lease)

    async def _work_async(self, lease: aio.Lease) -> None:
        if not self._start_work():
            return
        while not self._may_finish.is_set():
            try:
                await asyncio.sleep(0.05)
            except asyncio.CancelledError:
                if not lease.is_valid:
                    self._emit("lost")
                if self._command["stops"]:
                    raise
        self._end_work()


def _close(client: redlockd.Client | aio.Client) -> None:
    if isinstance(client, aio.Client):
        asyncio.run(client.close())
    else:
        client.close()


def main() -> None:
    """Forks a process for each job, and passes it the job's later commands."""
    logging.disable(logging.WARNING)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    gc.freeze()
    pipes: dict[int, int] = {}
    for command in map(json.loads, sys.stdin):
        if command["do"] == "open":
            actions, pipes[command["id"]] = os.pipe()
            if os.fork() == 0:
                for pipe in pipes.values():
                    os.close(pipe)
                Job(command).run(sys.argv[1], actions)
            os.close(actions)
        elif command["do"] == "close":
            os.close(pipes.pop(command["id"]))
        else:
            os.write(pipes[command["id"]], f"{command['do']}\n".encode())


if __name__ == "__main__":
    main()
