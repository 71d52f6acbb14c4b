"""Hosts on a kernel network, for faults that loopback cannot show because it acknowledges every packet.

Each host is a network namespace, and no link leads out of them. The namespaces have no names, so the
kernel deletes them with their last process.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import unittest
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from .commands import execute, run
from .conditions import require
from .sandbox import Process, Sandbox, start_thread

T = TypeVar("T")

_CLONE_NEWNET = 0x40000000
_UNSHARE = ("unshare", "--net", "--mount")
_ROUTER_ADDRESS = "10.0.0.254"


def require_namespaces() -> None:
    """Skips the check if it cannot create namespaces. With REQUIRE_TOOLCHAINS=1, fails instead."""
    with suppress(FileNotFoundError):
        if execute(*_UNSHARE, "ip", "link").returncode == 0:
            return

    need = "Linux, root, `unshare` and `ip`"
    require(os.environ.get("REQUIRE_TOOLCHAINS") != "1", f"this machine has {need}")
    raise unittest.SkipTest(f"network namespaces need {need}")


class Host(Sandbox):
    """A sandbox whose processes have their own network and mounts. It ends with its parent."""

    def __init__(self, parent: Sandbox, name: str, address: str = "") -> None:
        """Creates a host that has only its loopback interface. `address` is for `Network`."""
        super().__init__(parent.directory, parent.binary)
        parent.push(self)
        self.name = name
        self.address = address
        self.hostname = f"{name}.test"

        # This process keeps the namespaces alive. It exits if the check is killed, which closes its input.
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._keeper = self.enter_context(subprocess.Popen([*_UNSHARE, "sh", "-c", "echo; exec cat"], **pipes))
        require(self._keeper.stdout and self._keeper.stdout.readline(), f"{name} gets its namespaces")
        self.pid = self._keeper.pid
        self.ip("link set lo up")

    def command(self, *words: object) -> list[object]:
        """Returns a command that runs `words` on this host, in the root directory."""
        require(self._keeper.returncode is None, f"{self.name} still exists")
        return ["nsenter", "--target", self.pid, "--net", "--mount", *words]

    def ip(self, *commands: str) -> None:
        run(*self.command("ip", "-batch", "-"), stdin="\n".join(commands) + "\n")

    def spawn(
        self,
        name: str,
        command: Sequence[object],
        env: Mapping[str, str] | None = None,
        grace: float = 0,
        **options: Any,
    ) -> Process:
        return super().spawn(f"{self.name}.{name}", self.command(*command), env, grace, **options)

    def start_thread(self, work: Callable[[], T]) -> Future[T]:
        """Runs `work` in this host's network. Its further threads and processes inherit that network."""

        def enter_and_work() -> T:
            with Path(f"/proc/{self.pid}/ns/net").open() as namespace:
                result = ctypes.CDLL(None).setns(namespace.fileno(), _CLONE_NEWNET)
            require(result == 0, f"a thread enters the network of {self.name}")
            return work()

        return start_thread(enter_and_work)


class Network:
    """A router with one link to each host. Its faults are silent: a host receives no reset and no ICMP error."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self.hosts: list[Host] = []
        #: No cut affects the router's own traffic, so a check observes the hosts from here.
        self.router = Host(sandbox, "router", _ROUTER_ADDRESS)
        run(*self.router.command("tee", "/proc/sys/net/ipv4/ip_forward"), stdin="1")

        #: The /etc/resolv.conf of every host.
        self.resolver_config = sandbox.directory / "resolv.conf"
        self.resolver_config.touch()

    def add_host(self, name: str) -> Host:
        """Adds a host with the next address, starting at 10.0.0.1."""
        number = len(self.hosts) + 1
        host = Host(self._sandbox, name, f"10.0.0.{number}")
        self.hosts.append(host)

        self.router.ip(
            f"link add link{number} type veth peer name eth0 netns {host.pid}",
            f"address add {_ROUTER_ADDRESS} peer {host.address} dev link{number}",
            f"link set link{number} up",
        )
        host.ip(
            f"address add {host.address} peer {_ROUTER_ADDRESS} dev eth0",
            "link set eth0 up",
            f"route add default via {_ROUTER_ADDRESS}",
        )
        run(*host.command("mount", "--bind", self.resolver_config, "/etc/resolv.conf"))
        return host

    def cut(self, host: Host, others: Sequence[Host]) -> None:
        """Drops all packets between `host` and each of `others`."""
        self._change_rules("add", host, others)

    def repair(self, host: Host, others: Sequence[Host]) -> None:
        """Ends the `cut` with the same arguments."""
        self._change_rules("delete", host, others)

    def power_off(self, host: Host) -> None:
        """Stops a host, without a last packet."""
        self.router.ip(*(f"rule add {end} {host.address} priority 2 blackhole" for end in ("from", "to")))
        host.close()

    def _change_rules(self, action: str, host: Host, others: Sequence[Host]) -> None:
        paths = [path for other in others for path in [(host, other), (other, host)]]
        self.router.ip(*(f"rule {action} from {a.address} to {b.address} priority 1 blackhole" for a, b in paths))
