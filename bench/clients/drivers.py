"""Builds and runs the `conformance` drivers, whose protocol tests/clients/README.md describes."""

import asyncio
import contextlib
import itertools
import json
import os
import shlex
import sys
from collections.abc import AsyncIterator

from harness import inherited_variables
from servers import ROOT, BenchmarkError
from workers import SOURCES, build_go_program, build_java_client, install_python

# Seconds for which a driver may stay silent while a command is in flight, including its startup.
DRIVER_TIMEOUT = 60.0
JAVA_DRIVER = "redlockd.conformance.Main"


def build_driver(language: str) -> list[str]:
    """Builds the driver of a library, of `stub` or of `session`, and returns the command that starts it."""
    if language == "rust":
        if "RUST_HOLDER" not in os.environ:
            raise BenchmarkError("RUST_HOLDER is not set; set it to `redlockd-bench holder`")
        return shlex.split(os.environ["RUST_HOLDER"])
    if language in ("stub", "session"):
        schema = f"PYTHONPATH={ROOT}/proto/redlock/v1"
        return ["env", schema, install_python(), f"{SOURCES}/python/grpc_driver.py", language]
    if language == "java":
        return ["java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", build_java_client(), JAVA_DRIVER]

    source = ROOT / "clients" / language
    if language == "python":
        # `-m` searches the working directory first, so that directory selects the library.
        cache = f"PYTHONPYCACHEPREFIX={ROOT}/target/pycache"
        return ["env", "-C", str(source), cache, sys.executable, "-m", "redlockd.conformance"]
    if language == "node":
        return ["node", str(source / "conformance.js")]
    return build_go_program(source / "cmd/conformance", "go-driver")


class AsyncDriver:
    """A conformance driver with any number of commands in flight."""

    def __init__(self, commands: asyncio.StreamWriter) -> None:
        #: The events that report a failed call or a lost lease.
        self.failures: list[str] = []
        self._commands = commands
        self._unsent: list[bytes] = []
        self._numbers = itertools.count(1)
        self._pending: dict[int, asyncio.Future[str]] = {}

    async def lock(self, prefix: str = "", **options: object) -> int | None:
        """Acquires a new name, unless the options have one. Returns the lease's number, or `None` after a failure."""
        number = next(self._numbers)
        defaults = {"name": f"{prefix}{number}", "ttl": 10_000, "wait": 0}
        event = await self._call(number, do="lock", **(defaults | options))
        return number if event == "held" else None

    async def release(self, number: int | None, **options: object) -> bool:
        """Releases the result of `lock`. Returns whether the lease was held until then."""
        return number is not None and await self._call(number, do="release", **options) == "released"

    async def read_events(self, events: asyncio.StreamReader) -> None:
        """Passes each event to its command, until the driver exits."""
        async for line in events:
            # Rust's test runner prints other lines.
            if not line.startswith(b"{"):
                continue
            event = json.loads(line)
            if event["is"] not in ("held", "released"):
                self.failures.append(line.decode().strip())
            if (result := self._pending.pop(event["id"], None)) and not result.done():
                result.set_result(event["is"])

        for result in self._pending.values():
            if not result.done():
                result.set_exception(BenchmarkError("a driver exited; see its error above"))

    def _call(self, number: int, **command: object) -> asyncio.Future[str]:
        loop = asyncio.get_running_loop()
        # One write carries the commands of one moment, so that the client can batch them.
        if not self._unsent:
            loop.call_soon(self._flush)
        self._unsent.append(json.dumps({**command, "id": number}).encode() + b"\n")
        self._pending[number] = loop.create_future()
        return self._pending[number]

    def _flush(self) -> None:
        self._commands.write(b"".join(self._unsent))
        self._unsent.clear()


@contextlib.asynccontextmanager
async def start_driver(command: list[str], proxy: str) -> AsyncIterator[AsyncDriver]:
    """Runs a driver until the block ends, and then raises `BenchmarkError` if any call failed."""
    pipe, environment = asyncio.subprocess.PIPE, {**inherited_variables(), "REDLOCKD_SERVER": proxy}
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, env=environment)
    assert process.stdin and process.stdout
    driver = AsyncDriver(process.stdin)
    reading = asyncio.create_task(driver.read_events(process.stdout))
    try:
        yield driver
    finally:
        failures = list(driver.failures)
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await asyncio.gather(reading, process.wait(), return_exceptions=True)
    if failures:
        raise BenchmarkError(f"{len(failures)} calls failed or lost their lease, such as {failures[0]}")
