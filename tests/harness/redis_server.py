"""A Redis server, or a compatible one."""

from __future__ import annotations

import re
import socket

from .commands import run
from .sandbox import LOCALHOST, Sandbox


def _plain_bus_flags(program: str) -> list[str]:
    """Returns the flags for a cluster bus without TLS, which Redis 8.12 needs and most others reject."""
    version = re.match(r"Redis server v=(\d+)\.(\d+)", run(program, "--version"))
    if version and (int(version[1]), int(version[2])) >= (8, 12):
        return ["--cluster-bus-port-protected-mode", "no"]
    return []


class Redis:
    """A running server, which keeps its port and its files when it restarts."""

    def __init__(
        self,
        sandbox: Sandbox,
        *flags: object,
        config: str = "",
        program: str = "redis-server",
        name: str = "",
        host: str = LOCALHOST,
        port: int = 0,
    ) -> None:
        """Starts the server. `config` is the text of a configuration file, and port 0 selects a free one."""
        self.port = port or sandbox.reserve_port()
        self.address = (host, self.port)
        self.url = f"redis://{host}:{self.port}"
        self.name = name or f"redis-{self.port}"
        self.directory = sandbox.directory / self.name
        self.directory.mkdir()

        self._sandbox = sandbox
        self._command = [program, "--bind", host, "--port", self.port, "--dir", self.directory, *flags]
        if "--cluster-enabled" in flags or "cluster-enabled yes" in config:
            self._command += _plain_bus_flags(program)
        if config:
            file = self.directory / "redis.conf"
            file.write_text(config)
            self._command.insert(1, file)
        self.start()

    def start(self) -> None:
        """Starts the server again after `kill`, and waits until it responds."""
        self.process = self._sandbox.spawn(self.name, self._command)
        self.process.wait_until(self._responds, f"{self.name} starts")

    def kill(self) -> None:
        self.process.stop()

    def command(self, *words: object, stdin: str = "") -> str:
        """Runs redis-cli, and returns its output."""
        return run("redis-cli", "-h", self.address[0], "-p", self.port, *words, stdin=stdin)

    def _responds(self) -> bool:
        with socket.create_connection(self.address, timeout=5) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(256).startswith((b"+PONG", b"-NOAUTH"))
