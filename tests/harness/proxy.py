"""The redlockd proxy under test."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.request import Request

from . import web
from .conditions import TIMEOUT, require
from .sandbox import LOCALHOST, Sandbox


class Proxy:
    """A proxy that has not started yet. It adds only its two addresses to `arguments`."""

    def __init__(
        self,
        sandbox: Sandbox,
        *arguments: object,
        env: Mapping[str, str] | None = None,
        host: str = LOCALHOST,
        port: int = 0,
        metrics_port: int = 0,
    ) -> None:
        """Prepares the command. Port 0 selects a free one."""
        self.sandbox = sandbox
        self.port = port or sandbox.reserve_port()
        self.address = f"{host}:{self.port}"
        self.url = f"http://{self.address}"

        metrics_address = f"{host}:{metrics_port or sandbox.reserve_port()}"
        #: The root of the status page, the probes and the metrics.
        self.status_url = f"http://{metrics_address}"

        self._command = [sandbox.binary, *arguments, "--listen", self.address, "--metrics-listen", metrics_address]
        self._env = env

    def start(self) -> None:
        """Starts or restarts the proxy, and waits until it listens. All proxies share proxy.log."""
        self.process = self.sandbox.spawn("proxy", self._command, self._env)
        self.process.wait_until(lambda: self.get("/livez", timeout=2), "the proxy listens")

    def wait_until_ready(self, timeout: float = TIMEOUT) -> None:
        self.process.wait_until(lambda: self.get("/readyz", timeout=2), "the proxy is ready", timeout)

    def get(self, path: str, timeout: float = TIMEOUT) -> str:
        return web.get(self.status_url + path, timeout)

    def call(self, method: str, **fields: object) -> Any:
        """Calls a method of `LockService` with JSON."""
        url = f"{self.url}/redlock.v1.LockService/{method}"
        request = Request(url, json.dumps(fields).encode(), {"content-type": "application/json"})
        return json.loads(web.get(request))

    def scrape(self) -> dict[str, float]:
        return web.scrape(f"{self.status_url}/metrics")

    def values(self, metric: str) -> list[float]:
        """Returns the values of all series of a metric, which must have at least one."""
        values = [value for series, value in self.scrape().items() if series.partition("{")[0] == metric]
        require(values, f"the proxy exports {metric}")
        return values


class DevProxy(Proxy):
    """A ready `redlockd dev`. It has a log of its own, which lists its Redis servers."""

    def __init__(self, sandbox: Sandbox, *flags: object) -> None:
        super().__init__(sandbox, "dev", *flags)
        self.start()

    def start(self) -> None:
        # The grace period lets it remove its servers and their files.
        self.process = self.sandbox.spawn(f"dev-{self.port}", self._command, grace=30)
        self.process.wait_until(lambda: self.process.find("listening on"), "the proxy listens")
        self.wait_until_ready()
