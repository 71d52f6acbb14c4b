"""Takes locks through a conformance driver or through the commands."""

import json
import subprocess
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count
from queue import Empty, SimpleQueue
from typing import Any, Protocol

from harness import CheckFailed, Host, execute, start_thread, wait_until

#: The seconds to wait for the result of a call, beyond its `wait`.
CALL_TIMEOUT = 45

#: Releases a lease. It fails the check if the lease was lost.
Release = Callable[[], None]


class Unavailable(Exception):
    """A call that has found no working proxy."""


class SafetyViolation(CheckFailed):
    """A lost lease, or a lock that nobody holds. A repeated trial could hide it."""


class Caller(Protocol):
    def acquire(self, name: str, ttl: int, wait: int = 0) -> Release:
        """Acquires a lock. Both durations are in seconds. Contention fails the check."""


class Driver:
    """A program that speaks the conformance protocol of tests/clients/README.md."""

    def __init__(self, host: Host, name: str, command: Sequence[object], env: Mapping[str, str]) -> None:
        self._process = host.spawn(name, command, env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._ids = count(1)
        self._events: dict[int, SimpleQueue[dict[str, Any]]] = defaultdict(SimpleQueue)
        start_thread(self._read_events)

    def acquire(self, name: str, ttl: int, wait: int = 0) -> Release:
        command = {"do": "lock", "id": next(self._ids), "name": name, "ttl": ttl * 1000, "wait": wait * 1000}
        self._call(name, command, "held", wait)
        # An earlier `lost` event would come before the result.
        return partial(self._call, name, {"do": "release", "id": command["id"]}, "released")

    def _call(self, name: str, command: dict[str, Any], expected: str, wait: int = 0) -> None:
        assert self._process.stdin
        events = self._events[command["id"]]
        self._process.require_running()
        self._process.stdin.write(json.dumps(command).encode() + b"\n")

        try:
            event = events.get(timeout=wait + CALL_TIMEOUT)
        except Empty:
            raise CheckFailed(f"no result of `{command['do']}` for {name}") from None
        if event["is"] == "unavailable":
            raise Unavailable(event["detail"])
        if event["is"] != expected:
            raise SafetyViolation(f"expected that {name} is {expected}, but got {event}")

    def _read_events(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            # Rust's test runner prints other lines.
            if line.startswith(b"{"):
                event = json.loads(line)
                self._events[event["id"]].put(event)

        for events in list(self._events.values()):
            events.put({"is": "exited"})


class Commands:
    """`redlockd run`, and for a wait `redlockd acquire` and `redlockd release`."""

    #: The exit codes for an outage and for a timeout.
    _EXIT_NO_RESULT = (69, 75)

    def __init__(self, host: Host, name: str, servers: str) -> None:
        self._host = host
        self._name = name
        self._env = {"REDLOCKD_SERVER": servers}

    def acquire(self, name: str, ttl: int, wait: int = 0) -> Release:
        if not wait:
            return self._start_job(name, ttl)

        lock_id = self._execute("acquire", name, "--ttl", f"{ttl}s", "--wait", f"{wait}s", "--quiet", wait=wait)
        return partial(self._release, lock_id.strip())

    def start_watch(self, name: str) -> Callable[[], bool]:
        """Starts `redlockd watch`. The result returns whether it has printed a grant."""
        watch = self._host.spawn(f"{self._name}-watch", [self._host.binary, "watch", name], self._env)
        return lambda: bool(watch.find("granted"))

    def _start_job(self, name: str, ttl: int) -> Release:
        """Runs a job that ends when its input closes."""
        command = [self._host.binary, "run", "--try", "--ttl", f"{ttl}s", name, "--", "sh", "-c", "echo; exec cat"]
        job = self._host.spawn(self._name, command, self._env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        def finish() -> None:
            job.communicate(timeout=CALL_TIMEOUT)
            if job.returncode != 0:
                raise SafetyViolation(f"`run` did not hold {name} to the end, and exited with {job.returncode}")

        assert job.stdout
        if start_thread(job.stdout.readline).result(CALL_TIMEOUT):
            return finish

        job.communicate(timeout=CALL_TIMEOUT)
        raise self._failure(f"`run` for {name}", job.returncode)

    def _release(self, lock_id: str) -> None:
        """Repeats a failed release, as docs/known-limits.md asks. The command tries each address only once."""

        def is_gone() -> bool:
            result = execute(*self._host.command(self._host.binary, "release", lock_id), env=self._env)
            return result.returncode not in self._EXIT_NO_RESULT

        try:
            self._execute("release", lock_id)
        except Unavailable:
            wait_until(is_gone, "a repeated release gets a result", CALL_TIMEOUT)

    def _execute(self, *words: str, wait: int = 0) -> str:
        result = execute(*self._host.command(self._host.binary, *words), env=self._env, timeout=wait + CALL_TIMEOUT)
        if result.returncode != 0:
            raise self._failure(f"`{words[0]}` printed {result.stderr!r} and", result.returncode)
        return result.stdout

    def _failure(self, subject: str, exit_code: int) -> Exception:
        kind = Unavailable if exit_code in self._EXIT_NO_RESULT else SafetyViolation
        return kind(f"{subject} exited with {exit_code}")
