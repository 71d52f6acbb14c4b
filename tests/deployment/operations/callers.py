"""The documented ways to call two proxies: a generated stub, a client library and HAProxy."""

import importlib
import os
import re
import shutil
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Protocol
from unittest import mock

import grpc
import redlockd

from harness import LOCALHOST, REPO, Proxy, Relay, Sandbox, code_block, require, run, start_thread, wait_until

#: In seconds. A stall of the machine must be shorter than two thirds of it.
TTL = 20
#: The deadline of a stub's calls, in seconds.
DEADLINE = 10.0

HAPROXY_CONFIG = """
global
    nbthread 1
    maxconn 100
{defaults}
listen locks
    bind {host}:{port} {protocol}
"""
#: The retries of a service mesh, which sends a request again if its response is lost.
RESEND = ("retry-on empty-response", "option http-server-close")

#: Releases a lease. It fails if a library has reported the lease as lost.
Release = Callable[[], None]


class CallFailed(Exception):
    """An error that an application would see. Contention is a failed check instead."""


class Caller(Protocol):
    def acquire(self, name: str, deadline: float = DEADLINE) -> Release:
        """Acquires a lock that nobody else requests, and renews it until its release."""


def ignore_http_proxies(sandbox: Sandbox) -> None:
    """Keeps grpcio from sending its calls to an HTTP proxy that the environment names, until `sandbox` ends."""
    variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    sandbox.enter_context(mock.patch.dict(os.environ, variables, clear=True))


def generate_stub(directory: Path) -> None:
    """Compiles the API into `directory`, and makes it importable."""
    outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
    run(sys.executable, "-m", "grpc_tools.protoc", "-I", REPO / "proto", *outputs, "redlock/v1/lock.proto")
    sys.path.append(str(directory))


class Stub:
    """An application with a generated stub, which renews its leases every two seconds."""

    def __init__(self, sandbox: Sandbox, *channels: Any) -> None:
        """Uses the first channel, and the next one for a call that fails."""
        self._sandbox = sandbox
        self._messages = importlib.import_module("redlock.v1.lock_pb2")
        service = importlib.import_module("redlock.v1.lock_pb2_grpc")
        self._stubs = [service.LockServiceStub(sandbox.enter_context(channel)) for channel in channels]

    def acquire(self, name: str, deadline: float = DEADLINE) -> Release:
        response = self._call("Acquire", deadline, name=name, request_id=os.urandom(16), ttl=timedelta(seconds=TTL))
        require(response.HasField("granted"), f"{name} is granted: {response}")
        lock_id = response.granted.lock_id
        has_ended = threading.Event()
        self._sandbox.callback(has_ended.set)

        def renew() -> None:
            while not has_ended.wait(2):
                with suppress(CallFailed):
                    self._call("Renew", DEADLINE, lock_id=lock_id, ttl=timedelta(seconds=TTL))

        def release() -> None:
            has_ended.set()
            send = partial(self._call, "Release", DEADLINE, lock_id=lock_id)
            wait_until(send, f"{name} can be released", TTL, retry_on=(CallFailed,))

        start_thread(renew)
        return release

    def _call(self, method: str, deadline: float, **fields: object) -> Any:
        request = getattr(self._messages, f"{method}Request")(**fields)
        errors = []
        for attempt, stub in enumerate(self._stubs, start=1):
            if method == "Acquire":
                request.attempt = attempt
            try:
                return getattr(stub, method)(request, timeout=deadline)
            except grpc.RpcError as error:
                errors.append(f"{error.code().name}: {error.details()}")
        raise CallFailed("; ".join(errors))


class Library:
    """An application with the Python client, which sets its own deadlines."""

    def __init__(self, sandbox: Sandbox, *urls: str) -> None:
        self._client = redlockd.Client(list(urls))
        sandbox.callback(self._client.close)

    def acquire(self, name: str, deadline: float = DEADLINE) -> Release:
        try:
            lease = self._client.lock(name, ttl=TTL).acquire()
        except redlockd.Unavailable as error:
            raise CallFailed(str(error)) from error

        def release() -> None:
            require(lease.is_valid, f"{name} was held until its release")
            lease.release()

        return release


class LibraryBehindMesh(Library):
    """A library whose gateway loses the first grant of each acquire, and sends the request again."""

    def __init__(self, sandbox: Sandbox, proxies: list[Proxy]) -> None:
        self._has_lost_grant = False
        ports = [Relay(sandbox, proxy.port, self._loses).port for proxy in proxies]
        super().__init__(sandbox, "http://" + start_haproxy(sandbox, proxies, ports=ports, settings=RESEND))

    def acquire(self, name: str, deadline: float = DEADLINE) -> Release:
        self._has_lost_grant = False
        release = super().acquire(name)
        require(self._has_lost_grant, "the gateway lost a grant")
        return release

    def _loses(self, response: bytes) -> bool:
        if self._has_lost_grant or b'"granted"' not in response:
            return False
        self._has_lost_grant = True
        return True


def documented_channel(proxies: list[Proxy]) -> Any:
    """Runs the example in docs/api.md with the addresses of `proxies`."""
    example = code_block("docs/api.md", "python", "round_robin")
    code, replaced = re.subn(r'"ipv4:[^"]*"', repr("ipv4:" + ",".join(proxy.address for proxy in proxies)), example)
    require(replaced == 1, "the example has one address list")

    variables: dict[str, Any] = {}
    exec(code, variables)
    return variables["channel"]


def start_haproxy(
    sandbox: Sandbox,
    proxies: list[Proxy],
    protocol: str = "",
    ports: list[int] | None = None,
    settings: tuple[str, ...] = (),
) -> str:
    """Returns the address of a new HAProxy with the manual's defaults. `ports` replaces the API ports of `proxies`."""
    port = sandbox.reserve_port()
    defaults = code_block("docs/deployment.md", "haproxy").partition("\nlisten ")[0]
    lines = [HAPROXY_CONFIG.format(defaults=defaults, host=LOCALHOST, port=port, protocol=protocol), *settings]
    for proxy, api_port in zip(proxies, ports or [proxy.port for proxy in proxies], strict=True):
        status_port = proxy.status_url.rpartition(":")[2]
        check = f"check port {status_port} check-proto h1"
        lines.append(f"server proxy-{proxy.port} {LOCALHOST}:{api_port} {protocol} {check}")

    config = sandbox.directory / f"haproxy-{port}.conf"
    config.write_text("\n".join(lines) + "\n")
    process = sandbox.spawn("haproxy", [shutil.which("haproxy") or "/usr/sbin/haproxy", "-db", "-f", config])

    def is_listening() -> bool:
        with socket.create_connection((LOCALHOST, port)):
            return True

    process.wait_until(is_listening, "HAProxy listens")
    return f"{LOCALHOST}:{port}"


def connect_callers(sandbox: Sandbox, proxies: list[Proxy]) -> dict[str, Caller]:
    return {
        "direct": Stub(sandbox, *(grpc.insecure_channel(proxy.address) for proxy in proxies)),
        "stub": Stub(sandbox, documented_channel(proxies)),
        "stub-haproxy": Stub(sandbox, grpc.insecure_channel(start_haproxy(sandbox, proxies, "proto h2"))),
        "library": Library(sandbox, *(proxy.url for proxy in proxies)),
        "library-haproxy": Library(sandbox, "http://" + start_haproxy(sandbox, proxies)),
        "library-mesh": LibraryBehindMesh(sandbox, proxies),
    }
