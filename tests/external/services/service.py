"""A running service, and the commands with which a user works on it."""

import json
import ssl
import subprocess
from pathlib import Path
from typing import Any

import redis

from harness import BINARY, LOCALHOST, Proxy, Redis, Sandbox, create_certificate, execute

from .gateway import Gateway
from .profiles import Profile

#: The gateway is slow on a busy machine.
TIMEOUT = ["--nodes-timeout", "5s"]


def redlockd(*arguments: str) -> subprocess.CompletedProcess[str]:
    return execute(BINARY, *arguments, timeout=120)


def check(url: str, *flags: str) -> subprocess.CompletedProcess[str]:
    return redlockd("check", "--nodes-urls", url, *TIMEOUT, *flags)


def start_server(sandbox: Sandbox, profile: Profile) -> tuple[int, Any]:
    """Returns the port of a new server, and an untyped client for it."""
    flags = list(profile.settings)
    if "kvrocks" not in profile.program:
        flags += ["--save", "", "--repl-diskless-sync-delay", "0"]

    server = Redis(sandbox, *flags, program=profile.program)
    return server.port, sandbox.enter_context(redis.Redis(*server.address, decode_responses=True))


def self_signed_tls(directory: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*create_certificate(directory, "DNS:other"))
    return context


class Service:
    def __init__(self, sandbox: Sandbox, profile: Profile) -> None:
        self.server_port, self.admin = start_server(sandbox, profile)

        port = sandbox.reserve_port()
        tls = self_signed_tls(sandbox.directory) if profile.has_self_signed_tls else None
        self.gateway = Gateway(profile, port, self.server_port, tls)
        sandbox.callback(self.gateway.close)

        #: The URL that the provider prints.
        self.plain_url = f"{'rediss' if tls else 'redis'}://{LOCALHOST}:{port}"
        self.url = self.plain_url + profile.query


class ServiceProxy(Proxy):
    def __init__(self, sandbox: Sandbox, url: str, *flags: str) -> None:
        super().__init__(sandbox, "serve", "--nodes-urls", url, *TIMEOUT, *flags)

    def run(self, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        return redlockd(*command.split(), "--server", self.address, *arguments)

    def acquire(self, *arguments: str) -> Any:
        return json.loads(self.run("acquire", "-o", "json", "--ttl", "2m", *arguments).stdout or "{}")
