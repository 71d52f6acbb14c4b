"""A running service, and the commands with which a user works on it."""

import json
import os
import ssl
import subprocess
from pathlib import Path
from typing import Any

import redis
from parity.proxy import Proxy
from parity.sandbox import LOCALHOST, Sandbox, wait_until

from .gateway import Gateway
from .profiles import Profile

REDLOCKD = Path(os.environ["REDLOCKD"]).resolve()
RESUME = ["--nodes-on-data-loss", "resume"]
#: The gateway is slow on a busy machine.
TIMEOUT = ["--nodes-timeout", "5s"]


def redlockd(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([REDLOCKD, *arguments], capture_output=True, text=True, timeout=120, check=False)


def check(url: str, *flags: str) -> subprocess.CompletedProcess[str]:
    return redlockd("check", "--nodes-urls", url, *TIMEOUT, *flags)


def start_server(sandbox: Sandbox, profile: Profile) -> tuple[int, Any]:
    """Returns the port of a new server, and an untyped client for it."""
    port = sandbox.reserve_port()
    directory = sandbox.directory / str(port)
    directory.mkdir()

    flags = ["--bind", LOCALHOST, "--port", str(port), "--dir", str(directory), *profile.settings]
    if "kvrocks" not in profile.program:
        flags += ["--save", "", "--repl-diskless-sync-delay", "0"]
    sandbox.spawn("server", [profile.program, *flags])

    admin = sandbox.enter_context(redis.Redis(LOCALHOST, port, decode_responses=True))
    wait_until(admin.ping, "the server starts")
    return port, admin


def self_signed_tls(directory: Path) -> ssl.SSLContext:
    request = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other -keyout key -out crt"
    )
    subprocess.run(request.split(), cwd=directory, capture_output=True, check=True)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "crt", directory / "key")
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
        super().__init__(sandbox, REDLOCKD, ["--nodes-urls", url, *TIMEOUT, *flags], {})

    def run(self, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        return redlockd(*command.split(), "--server", self.address, *arguments)

    def acquire(self, *arguments: str) -> Any:
        return json.loads(self.run("acquire", "-o", "json", "--ttl", "2m", *arguments).stdout or "{}")
