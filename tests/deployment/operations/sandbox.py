"""Starts Redis servers and proxies on loopback ports, and stops them at the end of a test."""

import json
import os
import socket
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPO = Path(__file__).resolve().parents[3]
BINARY = Path(os.environ.get("REDLOCKD", REPO / "target/release/redlockd")).resolve()
TIMEOUT_SECONDS = 90
RESUME = ("--nodes-on-data-loss", "resume")
# A busy machine must not look like a failing node.
LONG_TIMEOUT = ("--nodes-timeout", "20s")

_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# The caller's variables must not lead a test to a real proxy or Kubernetes cluster.
_ENVIRONMENT = {"PATH": os.environ["PATH"], "KUBECONFIG": os.devnull}
_used_ports: set[int] = set()


class CommandError(Exception):
    """A command that has exited with an error."""


def run(*words: object, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
    """Runs a command and returns its standard output."""
    command = [str(word) for word in words]
    environment = {**_ENVIRONMENT, **(env or {})}
    result = subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, timeout=600)
    if result.returncode != 0:
        raise CommandError(f"{command[0]} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Waits until `condition` returns a true value, and ignores its connection and command errors."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    last_error: Exception | None = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except urllib.error.HTTPError as error:
            error.close()
            last_error = error
        except (OSError, CommandError) as error:
            last_error = error
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {what}") from last_error


def free_port() -> int:
    """Returns a free loopback port that no earlier call has returned."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port: int = listener.getsockname()[1]
        if port not in _used_ports:
            _used_ports.add(port)
            return port


def _stop(process: subprocess.Popen[bytes], log: Path) -> None:
    """Kills a process, and prints the end of its log if it has already failed."""
    process.kill()
    if process.wait() > 0:
        print(log.read_text()[-2000:], flush=True)


@dataclass
class Redis:
    """A running Redis server."""

    process: subprocess.Popen[bytes]
    port: int

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    def command(self, *words: object, stdin: str = "") -> str:
        return run("redis-cli", "-p", self.port, *words, stdin=stdin)


@dataclass
class Proxy:
    """A running proxy."""

    process: subprocess.Popen[bytes]
    port: int
    metrics_port: int

    def get(self, path: str) -> str:
        with _OPENER.open(f"http://127.0.0.1:{self.metrics_port}{path}", timeout=TIMEOUT_SECONDS) as response:
            return str(response.read().decode())

    def call(self, method: str, **fields: object) -> Any:
        url = f"http://127.0.0.1:{self.port}/redlock.v1.LockService/{method}"
        request = urllib.request.Request(url, json.dumps(fields).encode(), {"content-type": "application/json"})
        with _OPENER.open(request, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)

    def scrape(self) -> dict[str, float]:
        lines = [line for line in self.get("/metrics").splitlines() if line and not line.startswith("#")]
        return {series: float(value) for series, value in (line.rsplit(" ", 1) for line in lines)}

    def values(self, metric: str) -> list[float]:
        """Returns the values of all series of a metric."""
        return [value for series, value in self.scrape().items() if series.partition("{")[0] == metric]

    def heap_kib(self) -> int:
        """Returns the resident memory without the program's code."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("RssAnon:")[2].split()[0])

    def wait_until_healthy(self) -> None:
        wait_until("all servers to be up", lambda: self.get("/readyz") and all(self.values("redlock_node_up")))


class Sandbox(unittest.TestCase):
    """A test with its own directory and processes."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory(prefix="redlockd-operations-")
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def start(self, *words: object, env: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
        command = [str(word) for word in words]
        environment = {**_ENVIRONMENT, **(env or {})}
        with tempfile.NamedTemporaryFile(dir=self.directory, suffix=".log", delete=False) as log:
            process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=log, stderr=log)
        self.addCleanup(_stop, process, Path(log.name))
        return process

    def start_redis(self, *options: object, port: int | None = None) -> Redis:
        """Starts a Redis server. With the `port` of an earlier server, it gets that server's files."""
        port = port or free_port()
        data = self.directory / f"redis-{port}"
        data.mkdir(exist_ok=True)

        process = self.start("redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", data, *options)
        redis = Redis(process, port)
        wait_until("Redis to start", lambda: redis.command("PING").startswith(("PONG", "NOAUTH")))
        return redis

    def start_proxy(self, *arguments: object, env: Mapping[str, str] | None = None) -> Proxy:
        """Starts a proxy, and waits until all its servers are up."""
        port = free_port()
        metrics_port = free_port()
        listen = ["--listen", f"127.0.0.1:{port}", "--metrics-listen", f"127.0.0.1:{metrics_port}"]

        proxy = Proxy(self.start(BINARY, *arguments, *listen, *LONG_TIMEOUT, env=env), port, metrics_port)
        proxy.wait_until_healthy()
        return proxy

    def create_certificate(self) -> tuple[Path, Path]:
        """Creates a self-signed certificate for 127.0.0.1. Returns its file and that of its key."""
        certificate = self.directory / "tls.crt"
        key = self.directory / "tls.key"
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=redlockd"
        extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
        run("openssl", *request.split(), *extensions, "-keyout", key, "-out", certificate)
        return certificate, key
