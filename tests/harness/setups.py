"""The manual's three setups. A check names every flag that the manual does not have."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from .commands import run
from .conditions import wait_until
from .proxy import Proxy
from .redis_server import Redis
from .sandbox import LOCALHOST, Sandbox

RESUME = ("--nodes-on-data-loss", "resume")
#: The manual's setting for one server.
ONE_SERVER_VARIABLES = {"REDLOCKD_LIMITS_MAX_TTL": "1m"}
#: With this timeout, a busy machine does not look like a failing node.
PATIENT = ("--nodes-timeout", "20s")


@dataclass(frozen=True)
class Setup:
    nodes: list[Redis]
    proxy: Proxy


def start_proxy(sandbox: Sandbox, *arguments: object, env: Mapping[str, str] | None = None) -> Proxy:
    """Starts a proxy, and waits until it is ready and all its servers are up."""
    proxy = Proxy(sandbox, *arguments, env=env)
    proxy.start()
    proxy.wait_until_ready()
    wait_until(lambda: all(proxy.values("redlock_node_up")), "all servers are up")
    return proxy


def one_server(sandbox: Sandbox, *flags: object) -> Setup:
    node = Redis(sandbox)
    return Setup([node], _bootstrap_and_serve(sandbox, node.url, *flags, env=ONE_SERVER_VARIABLES))


def three_servers(sandbox: Sandbox, *flags: object) -> Setup:
    nodes = [Redis(sandbox) for _ in range(3)]
    return Setup(nodes, _bootstrap_and_serve(sandbox, ",".join(node.url for node in nodes), *flags))


def redis_cluster(sandbox: Sandbox, *flags: object) -> Setup:
    bus_ports = [sandbox.reserve_port() for _ in range(3)]
    shards = [Redis(sandbox, "--cluster-enabled", "yes", "--cluster-port", port) for port in bus_ports]

    for shard, slots in zip(shards, [(0, 5460), (5461, 10922), (10923, 16383)], strict=True):
        shard.command("CLUSTER", "ADDSLOTSRANGE", *slots)
        shard.command("CLUSTER", "MEET", *shards[0].address, bus_ports[0])
    wait_until(lambda: all("state:ok" in shard.command("CLUSTER", "INFO") for shard in shards), "the cluster forms")

    return Setup(shards, _bootstrap_and_serve(sandbox, f"redis+cluster://{LOCALHOST}:{shards[0].port}", *flags))


def _bootstrap_and_serve(sandbox: Sandbox, urls: str, *flags: object, env: Mapping[str, str] | None = None) -> Proxy:
    variables = {"REDLOCKD_NODES_URLS": urls, **(env or {})}
    run(sandbox.binary, "bootstrap", *flags, env=variables)
    return start_proxy(sandbox, "serve", *flags, env=variables)
