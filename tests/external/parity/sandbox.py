"""The processes, ports, threads and files of one row."""

import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path

import redis

Address = tuple[str, int]

LOCALHOST = "127.0.0.1"


class HarnessError(Exception):
    """A server did not start or an event did not happen, so the row proves nothing."""


def require(is_met: object, expectation: str) -> None:
    if not is_met:
        raise HarnessError(f"expected that {expectation}")


def wait_until(is_met: Callable[[], object], expectation: str, timeout: float = 30) -> None:
    """Polls `is_met` for `timeout` seconds. A connection error counts as false."""
    deadline = time.monotonic() + timeout
    detail = ""
    while time.monotonic() < deadline:
        try:
            if is_met():
                return
        except (OSError, redis.ConnectionError, redis.TimeoutError) as error:
            detail = f": {error}"
        time.sleep(0.05)
    raise HarnessError(f"expected within {timeout} s that {expectation}{detail}")


def start_thread(work: Callable[[], object]) -> Future[object]:
    """Runs `work` on a daemon thread, which unlike an executor's cannot block a failed row's exit."""
    future: Future[object] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Sandbox(ExitStack):
    """A context that kills its processes and frees its ports when it ends."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory

    def reserve_port(self) -> int:
        """Returns a port that stays reserved on every address, even while its server restarts."""
        # Linux lets a server share the port, because this socket never listens.
        reservation = self.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("", 0))
        return int(reservation.getsockname()[1])

    def spawn(
        self,
        name: str,
        command: Sequence[str | Path],
        variables: Mapping[str, str] | None = None,
        *,
        has_pipes: bool = False,
    ) -> subprocess.Popen[bytes]:
        """Starts a process that logs to `name`.log and inherits no redlockd setting."""
        environment = {key: value for key, value in os.environ.items() if not key.startswith("REDLOCKD_")}
        environment.update(variables or {})

        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=environment,
                stdin=subprocess.PIPE if has_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if has_pipes else log,
                stderr=log,
            )
        self.callback(process.wait)
        self.callback(process.kill)
        return process
