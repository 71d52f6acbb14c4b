"""Builds and controls the `conformance` drivers, whose protocol clients/README.md describes."""

from __future__ import annotations

import contextlib
import json
import os
import select
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from servers import ROOT, BenchmarkError, running
from workers import BUILD, BUILD_TIMEOUT, build_go_program, build_java_client

BASELINE_COMMIT = "04e3ea4"
# The baseline commit has no Java client. This is the last commit in which it renews leases singly.
JAVA_BASELINE_COMMIT = "458140f"
# Seconds for which a driver may stay silent while a command is in flight, including its startup.
DRIVER_TIMEOUT = 60.0
# Keeps the commands and events in flight below the capacity of a pipe, so that no write blocks.
MAX_IN_FLIGHT = 200


def build_driver(language: str, is_baseline: bool) -> list[str]:
    """Builds a language's current or baseline driver, and returns the command that starts it."""
    if language == "rust":
        if "RUST_HOLDER" not in os.environ:
            raise BenchmarkError("RUST_HOLDER is not set; set it to `redlockd-bench holder`")
        return shlex.split(os.environ["RUST_HOLDER"])
    if language == "java":
        options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        class_path = build_java_client(_extract(JAVA_BASELINE_COMMIT) if is_baseline else ROOT)
        return ["java", *options, "-cp", class_path, "redlockd.conformance.Main"]
    source = (_extract(BASELINE_COMMIT) if is_baseline else ROOT) / "clients" / language
    if language == "python":
        # `-m` searches the working directory first, so that directory selects the library.
        cache = f"PYTHONPYCACHEPREFIX={ROOT}/target/pycache"
        return ["env", "-C", str(source), cache, sys.executable, "-m", "redlockd.conformance"]
    if language == "node":
        return ["node", str(source / "conformance.js")]
    return build_go_program(source / "cmd/conformance", "go-driver-baseline" if is_baseline else "go-driver")


def _extract(commit: str) -> Path:
    destination = BUILD / commit
    if not destination.exists():
        command = ["git", "-C", str(ROOT), "archive", commit, "clients", "proto"]
        archive = subprocess.run(command, stdout=subprocess.PIPE, timeout=BUILD_TIMEOUT)
        if archive.returncode:
            raise BenchmarkError(f"cannot read commit {commit}; use a Git clone with the full history")
        BUILD.mkdir(parents=True, exist_ok=True)
        # Rename at the end, so that an interrupted run leaves no partial copy in its place.
        partial = Path(tempfile.mkdtemp(dir=BUILD))
        subprocess.run(["tar", "-x", "-C", partial], input=archive.stdout, check=True, timeout=BUILD_TIMEOUT)
        # Share the Maven downloads of the working tree.
        (ROOT / "target").mkdir(exist_ok=True)
        (partial / "target").symlink_to(ROOT / "target")
        partial.rename(destination)
    return destination


class Driver:
    """A running driver. Any event other than the success of a command raises `BenchmarkError`."""

    def __init__(self, label: str, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout
        self.label = label
        self.pid = process.pid
        self._process = process
        self._commands = process.stdin
        self._events = process.stdout.fileno()
        self._partial_line = b""
        #: The expected event of each command in flight, by command ID.
        self._expected: dict[int, str] = {}

    def lock(self, number: int, name: str, ttl: float) -> None:
        """Starts to acquire a lock, with a TTL in seconds."""
        self._send(number, "held", {"do": "lock", "name": name, "ttl": round(ttl * 1000), "wait": 0})

    def release(self, number: int) -> None:
        """Starts to release a lock."""
        self._send(number, "released", {"do": "release"})

    def wait(self) -> None:
        """Waits for all commands in flight, and checks the events that have arrived."""
        while self._expected or select.select([self._events], [], [], 0)[0]:
            self._receive()

    def close(self) -> None:
        """Ends the driver's input and checks its exit code."""
        self._commands.close()
        if code := self._process.wait(DRIVER_TIMEOUT):
            raise BenchmarkError(f"{self.label} exited with code {code}; see its error above")

    def _send(self, number: int, expected: str, command: dict[str, object]) -> None:
        while len(self._expected) >= MAX_IN_FLIGHT:
            self._receive()
        self._expected[number] = expected
        # If the driver has exited, the next read reports that.
        with contextlib.suppress(BrokenPipeError):
            os.write(self._commands.fileno(), json.dumps({**command, "id": number}).encode() + b"\n")

    def _receive(self) -> None:
        if not select.select([self._events], [], [], DRIVER_TIMEOUT)[0]:
            raise BenchmarkError(f"{self.label} timed out with {len(self._expected)} commands in flight")
        data = os.read(self._events, 65536)
        if not data:
            raise BenchmarkError(f"{self.label} exited early; see its error above")
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in lines:
            try:
                event = json.loads(line)
                is_expected = self._expected.pop(event["id"]) == event["is"]
            except (ValueError, KeyError, TypeError):
                is_expected = False
            if not is_expected:
                raise BenchmarkError(f"{self.label} sent an unexpected event: {line.decode(errors='replace')}")


@contextlib.contextmanager
def start_driver(label: str, command: list[str], proxy: str) -> Iterator[Driver]:
    """Runs a driver against a proxy until the block ends. `label` names the driver in errors."""
    command = ["env", f"REDLOCKD_SERVER={proxy}", *command]
    with running(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield Driver(label, process)
