"""Measures the memory of a waiter, and checks that every manifest has room for its waiter limit."""

import os
import re
import resource
import socket
import ssl
import time
import unittest
from collections.abc import Callable, Iterable
from pathlib import Path

from harness import BINARY, PATIENT, REPO, Proxy, SandboxTest, create_certificate, one_server, run, wait_until

from . import manifests, waiters

Encoder = Callable[[list[str]], Iterable[bytes]]

WAITERS = int(os.environ.get("WAITERS", "300"))
WARM_UP_WAITERS = 100
# The measurement varies with the allocator's free pages.
TOLERANCE = 1.25

SHARED = "gRPC call on a shared connection"
JSON = "JSON over HTTP/1.1"
ENCODERS: dict[str, Encoder] = {
    SHARED: lambda names: [waiters.grpc_requests(names[at : at + 100]) for at in range(0, len(names), 100)],
    JSON: lambda names: map(waiters.json_request, names),
    "gRPC call on its own connection": lambda names: [waiters.grpc_requests([name]) for name in names],
    "Session on its own connection": lambda names: map(waiters.session_request, names),
}

# Allowances for what the measurement omits: the kernel's memory for a socket, and the rest of a proxy.
SOCKET_KIB = 8
OTHER_KIB = 256 * 1024


def find_number(pattern: str, text: str) -> int:
    (number,) = re.findall(pattern, text, re.MULTILINE)
    return int(number)


def documented_kib(transport: str, uses_tls: bool) -> int:
    cells = r"\d+ KiB \| (\d+) KiB" if uses_tls else r"(\d+) KiB"
    return find_number(rf"^\| {transport} \| {cells}", (REPO / "docs/performance.md").read_text())


def heap_kib(proxy: Proxy) -> int:
    """Returns the resident memory without the program's code."""
    return find_number(r"^RssAnon:\s*(\d+)", Path(f"/proc/{proxy.process.pid}/status").read_text())


class ManifestLimits(unittest.TestCase):
    def assert_fits(self, max_waiters: int, limit_gib: int, max_connections: int | None = None) -> None:
        # The proxy admits a third more from callers that have few waiters.
        admitted = max_waiters + max_waiters // 3
        connected = min(admitted, max_connections or admitted)
        largest_kib = max(documented_kib(transport, uses_tls=True) for transport in ENCODERS)

        waiters_kib = connected * largest_kib + (admitted - connected) * documented_kib(SHARED, uses_tls=True)
        self.assertLess(waiters_kib * TOLERANCE + connected * SOCKET_KIB + OTHER_KIB, limit_gib * 1024 * 1024)

    def test_kubernetes(self) -> None:
        for documents in [manifests.render_chart(), *map(manifests.kustomize, [manifests.BASE, manifests.SMALL])]:
            config = manifests.only("ConfigMap", documents)["data"]["redlockd.toml"]
            limit = manifests.proxy_pod(documents)["spec"]["containers"][0]["resources"]["limits"]["memory"]
            self.assert_fits(find_number(r"max_waiters = (\d+)", config), find_number(r"^(\d+)Gi$", limit))

    def test_compose(self) -> None:
        for name in ["proxy-1", "proxy-2"]:
            service = manifests.compose_services()[name]
            max_waiters = int(service["environment"]["REDLOCKD_LIMITS_MAX_WAITERS"])
            self.assert_fits(max_waiters, find_number(r"^(\d+)g$", service["mem_limit"]))

    def test_systemd(self) -> None:
        unit = (REPO / "deploy/systemd/redlockd.service").read_text()
        defaults = run(BINARY, "serve", "--print-config", "--nodes-urls", "redis://redis.example")
        self.assert_fits(
            find_number(r"^max_waiters = (\d+)", defaults),
            find_number(r"^MemoryMax=(\d+)G$", unit),
            max_connections=find_number(r"^LimitNOFILE=(\d+)", unit),
        )


class WaiterMemory(SandboxTest):
    def test_json(self) -> None:
        self.check(JSON, uses_tls=False)

    @unittest.skipUnless("WAITERS" in os.environ, "make prove-memory runs this")
    def test_every_transport(self) -> None:
        _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
        for transport in ENCODERS:
            for uses_tls in [False, True]:
                with self.subTest(transport, uses_tls=uses_tls):
                    self.check(transport, uses_tls)

    def check(self, transport: str, uses_tls: bool) -> None:
        certificate, key = create_certificate(self.directory)
        flags = ["--tls-cert-file", certificate, "--tls-key-file", key] if uses_tls else []
        self.tls = ssl.create_default_context(cafile=certificate) if uses_tls else None
        setup = one_server(self.sandbox, *PATIENT, *flags)
        (self.redis,) = setup.nodes
        self.proxy = setup.proxy
        self.connections: list[socket.socket] = []

        self.add_waiters(ENCODERS[transport], range(WARM_UP_WAITERS))
        before_kib = heap_kib(self.proxy)
        self.add_waiters(ENCODERS[transport], range(WARM_UP_WAITERS, WARM_UP_WAITERS + WAITERS))
        measured_kib = (heap_kib(self.proxy) - before_kib) / WAITERS
        self.proxy.process.kill()

        print(f"{transport}{', with TLS' if uses_tls else ''}: {measured_kib:.0f} KiB per waiter", flush=True)
        self.assertLess(measured_kib, documented_kib(transport, uses_tls) * TOLERANCE)

    def add_waiters(self, encode: Encoder, numbers: range) -> None:
        """Adds waiters for separate locks, so that each needs its own wait queue."""
        names = [f"orders/{number}" for number in numbers]
        self.redis.command("--pipe", stdin="".join(f"SET lock:{name} other EX 900\r\n" for name in names))

        answered_at = time.monotonic()
        for request in encode(names):
            self.send(request)
            if time.monotonic() > answered_at + 0.5:
                waiters.answer_pings(self.connections)
                answered_at = time.monotonic()

        retries = self.proxy.scrape()["redlock_wait_retries_total"] + numbers.stop
        wait_until(lambda: self.has_reached(numbers.stop, retries), "all clients wait and retry")

    def send(self, request: bytes) -> None:
        connection = socket.create_connection(("127.0.0.1", self.proxy.port))
        if self.tls:
            connection = self.tls.wrap_socket(connection, server_hostname="127.0.0.1")
        self.addCleanup(connection.close)

        connection.sendall(request)
        connection.setblocking(False)
        self.connections.append(connection)

    def has_reached(self, waiting: int, retries: float) -> bool:
        waiters.answer_pings(self.connections)
        metrics = self.proxy.scrape()
        self.assertEqual(metrics["redlock_waits_given_up_total"], 0)
        return metrics["redlock_waiters"] == waiting and metrics["redlock_wait_retries_total"] >= retries
