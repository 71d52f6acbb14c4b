"""Starts the Redis servers and the proxy of the benchmark."""

import contextlib
import os
import select
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from harness import CheckFailed, Redis, Sandbox, get, inherited_variables, wait_until

ROOT = Path(__file__).resolve().parents[2]
#: The round trips to the nodes of the main deployment, which also has a counter server.
MAIN_DEPLOYMENT = (0.0, 0.0, 0.0)
START_TIMEOUT = 30.0
# Seconds for which a release may still be on its way to the nodes outside its quorum. Must be well
# below the workers' TTL of 10 s, or a leftover key would expire unnoticed.
RELEASE_TIMEOUT = 1.0


class BenchmarkError(Exception):
    """A safety violation, or a process that failed."""


class Servers(NamedTuple):
    """The proxy's URL, the loopback ports of the lock nodes, and the process IDs."""

    proxy: str
    node_ports: list[int]
    proxy_pid: int
    #: The lock nodes and the counter server.
    redis_pids: list[int]

    def lock_keys(self) -> list[str]:
        """Returns the keys of the benchmark's locks, once for each node that stores them."""
        keys = [key for port in self.node_ports for key in call_redis(port, "keys", "*bench/*").split()]
        # A waiter's request for a turn is not a lock, and expires by itself.
        return [key for key in keys if not key.startswith("redlockd:turn:")]

    def leftover_keys(self) -> list[str]:
        """Returns the keys of the workers' locks that remain on the nodes."""
        deadline = time.monotonic() + RELEASE_TIMEOUT
        while True:
            keys = self.lock_keys()
            if not keys or time.monotonic() > deadline:
                return keys


def run_benchmark(main: Callable[[], None]) -> None:
    """Calls a script's main function, and exits with a message if it fails."""
    # Unwind on SIGTERM too, so that the servers and workers stop.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        main()
    except (BenchmarkError, CheckFailed, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")


@contextlib.contextmanager
def running(command: list[str], stdin: int | None = None, stdout: int | None = None) -> Iterator[subprocess.Popen[str]]:
    """Runs a process until the block ends. The caller's redlockd settings do not apply to it."""
    with subprocess.Popen(command, stdin=stdin, stdout=stdout, env=inherited_variables(), text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def find_proxy() -> str:
    """Returns the path of the proxy binary under test."""
    binary = os.environ.get("REDLOCKD", str(ROOT / "target/dist/redlockd"))
    if not os.access(binary, os.X_OK):
        raise BenchmarkError(f"{binary} is not executable; set REDLOCKD to an optimized build of the proxy")
    return binary


@contextlib.contextmanager
def start_relay(port: int, round_trip: float) -> Iterator[int]:
    """Yields a loopback port that reaches `port` with a further `round_trip` seconds of delay."""
    command = [str(Path(find_proxy()).with_name("redlockd-bench")), "relay", str(port), str(round(round_trip * 1e6))]
    with running(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        yield int(process.stdout.readline())


@contextlib.contextmanager
def start_servers(binary: str, *options: str, distances: tuple[float, ...] = MAIN_DEPLOYMENT) -> Iterator[Servers]:
    """Runs the lock nodes, the counter server and the given proxy binary on free loopback ports.

    `distances` has a round trip in milliseconds for each node. A node at 0 has no relay. The counter
    server is as far away as the median node. A single node issues the tokens itself.
    """
    counter = [statistics.median(distances)] if len(distances) > 1 else []
    with contextlib.ExitStack() as stack:
        ports_by_pid = dict(stack.enter_context(start_redis()) for _ in (*distances, *counter))
        placed = zip(ports_by_pid.values(), (*distances, *counter), strict=True)
        nodes = [stack.enter_context(start_relay(port, ms / 1000)) if ms else port for port, ms in placed]
        if counter:
            options += ("--fencing-url", f"redis://127.0.0.1:{nodes.pop()}")
        pid, url = stack.enter_context(start_proxy(binary, nodes, "--nodes-bootstrap", "now", *options))
        yield Servers(url, nodes, pid, list(ports_by_pid))


@contextlib.contextmanager
def start_proxy(binary: str, node_ports: list[int], *options: str) -> Iterator[tuple[int, str]]:
    """Runs a proxy. Yields its process ID and URL once it can grant locks."""
    command = [binary, "serve", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0", "--log-level", "error"]
    command += ["--nodes-urls", ",".join(f"redis://127.0.0.1:{port}" for port in node_ports), *options]

    with running(command, stdout=subprocess.PIPE) as proxy:
        output = proxy.stdout
        assert output
        line = output.readline() if select.select([output], [], [], START_TIMEOUT)[0] else ""
        if not line.startswith("listening on "):
            raise BenchmarkError(f"{binary} did not start; see its error above")

        wait_until(lambda: get(f"http://{line.split()[5]}/readyz", START_TIMEOUT), "the proxy is ready", START_TIMEOUT)
        yield proxy.pid, f"http://{line.split()[2]}"


@contextlib.contextmanager
def start_redis(*options: str) -> Iterator[tuple[int, int]]:
    """Runs a Redis server. Yields its process ID and port."""
    with Sandbox() as sandbox:
        redis = Redis(sandbox, "--save", "", *options)
        yield redis.process.pid, redis.port


def call_redis(port: int, *command: str) -> str:
    """Returns the output of `redis-cli` for a command, which may start with further options."""
    return subprocess.check_output(["redis-cli", "-p", str(port), "--raw", *command], text=True, timeout=START_TIMEOUT)
