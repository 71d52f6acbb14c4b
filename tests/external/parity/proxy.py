"""The redlockd proxy under test."""

from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

from .sandbox import LOCALHOST, Sandbox, require, wait_until


class Proxy:
    def __init__(self, sandbox: Sandbox, binary: Path, flags: list[str], variables: dict[str, str]) -> None:
        self.binary = binary
        self.address = f"{LOCALHOST}:{sandbox.reserve_port()}"
        self._metrics_address = f"{LOCALHOST}:{sandbox.reserve_port()}"
        self._sandbox = sandbox
        self._flags = flags
        self._variables = variables

    def start(self) -> None:
        """Starts the proxy and waits until it listens."""
        addresses = ["--listen", self.address, "--metrics-listen", self._metrics_address]
        self.process = self._sandbox.spawn("proxy", [self.binary, "serve", *self._flags, *addresses], self._variables)
        wait_until(lambda: self._probe("/livez"), "the proxy listens")

    def wait_until_ready(self) -> None:
        wait_until(lambda: self._probe("/readyz"), "the proxy is ready", timeout=20)

    def require_running(self) -> None:
        status = self.process.poll()
        require(status is None, f"the proxy runs, but it exited with status {status}")

    def _probe(self, path: str) -> bool:
        self.require_running()
        with closing(HTTPConnection(self._metrics_address, timeout=2)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status == HTTPStatus.OK
