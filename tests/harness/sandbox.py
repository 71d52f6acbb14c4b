"""The processes, ports, threads and files of one check."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TypeVar

from .commands import BINARY, environment
from .conditions import TIMEOUT, require, wait_until

Address = tuple[str, int]
T = TypeVar("T")

LOCALHOST = "127.0.0.1"


class Process(subprocess.Popen[bytes]):
    """A background process whose output goes to the file `log`."""

    def __init__(self, command: Sequence[object], log: Path, **options: Any) -> None:
        self.log = log
        self._is_group = options.get("start_new_session", False)

        with log.open("ab") as output:
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            super().__init__([str(word) for word in command], **(streams | options))

    def find(self, pattern: str) -> list[Any]:
        """Returns the matches in the log, as `re.findall` does. `^` matches at each line."""
        return re.findall(pattern, self.log.read_text(errors="replace"), re.MULTILINE)

    def require_running(self) -> None:
        status = self.poll()
        require(status is None, f"{self.log.stem} runs, but it exited with status {status}")

    def wait_until(self, is_met: Callable[[], object], expectation: str, timeout: float = TIMEOUT) -> None:
        """Waits for a condition, but fails as soon as the process has exited."""

        def is_met_while_running() -> object:
            self.require_running()
            return is_met()

        wait_until(is_met_while_running, expectation, timeout)

    def stop(self, grace: float = 0) -> None:
        """Kills the process, and its group if it has its own. With `grace` seconds, SIGTERM comes first."""
        # The ID of a process that was reaped earlier may belong to another one by now.
        if self.returncode is not None:
            return

        if grace:
            self.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.wait(grace)

        if self._is_group:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        self.kill()
        self.wait()


class Sandbox(ExitStack):
    """A context that stops its processes and frees its ports when it ends."""

    def __init__(self, directory: Path | None = None, binary: Path = BINARY) -> None:
        """Uses `directory` and keeps it, or uses a temporary one for `None`."""
        super().__init__()
        self.directory = directory or Path(self.enter_context(tempfile.TemporaryDirectory(prefix="redlockd-")))
        #: The redlockd under test.
        self.binary = binary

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
        command: Sequence[object],
        env: Mapping[str, str] | None = None,
        grace: float = 0,
        **options: Any,
    ) -> Process:
        """Starts a process that appends to `name`.log. `grace` is for `stop`, and `options` for `Popen`."""
        options.setdefault("cwd", self.directory)
        process = Process(command, self.directory / f"{name}.log", env=environment(env), **options)
        self.callback(process.stop, grace)
        return process

    def print_logs(self) -> None:
        """Prints the end of each log, except for those in subdirectories."""
        for log in sorted(self.directory.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            print(f"--- {log.name}", *lines[-30:], sep="\n", file=sys.stderr)


def start_thread(work: Callable[[], T]) -> Future[T]:
    """Runs `work` on a daemon thread, which unlike an executor's cannot block a failed check's exit."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
