"""A row's setup, with whatever else the events of a row need."""

import logging
import math
import threading
import time
from dataclasses import dataclass, field
from enum import Enum
from functools import partial

from redis.crc import key_slot

from harness import LOCALHOST, Address, Proxy, Sandbox

from .history import Eviction, History
from .routing import Dns, start_haproxy, start_relay
from .server import Server, lock_name, wait_until

REPLICA_HOST = "127.0.0.2"
HASH_SLOTS = 16384
#: The keys without which a node must recover: its membership record and its token counters.
RECORD_KEYS = ("redlockd:member", "redlockd:fence:buckets")


@dataclass(frozen=True)
class Setup:
    name: str
    node_count: int
    #: The proxy's flags, apart from addresses and the password file.
    flags: tuple[str, ...]
    is_cluster: bool = False


class Routing(Enum):
    DNS = "dns"
    HAPROXY = "haproxy"


@dataclass
class Needs:
    """The events' requirements of the deployment."""

    #: The seconds that a relay adds to each round trip. Zero means no relay.
    round_trip: float = 0.0
    #: The way to a promoted replica. `None` means no replica.
    routing: Routing | None = None
    password: str | None = None
    redis_settings: list[str] = field(default_factory=list)


class Deployment:
    """Running Redis servers, and a proxy that has not started yet."""

    def __init__(self, sandbox: Sandbox, setup: Setup, needs: Needs, history: History) -> None:
        self.sandbox = sandbox
        self.setup = setup
        self.history = history
        #: The current primary of each node.
        self.primaries: list[Server] = []
        self.replica: Server | None = None
        self.dns = Dns(sandbox) if needs.routing is Routing.DNS else None
        self.password_file = sandbox.directory / "password"
        #: Held for each step of an incident that stops Redis or needs its reply. The steps of
        #: overlapping incidents thus alternate, and each can verify its effect.
        self.control = threading.Lock()
        self._needs = needs

        if needs.password:
            self.password_file.write_text(needs.password)
        self._endpoints = [self._start_node(index) for index in range(setup.node_count)]
        if setup.is_cluster:
            self._form_cluster()
        self.proxy = Proxy(sandbox, "serve", *self._proxy_flags(), env=self.dns.variables if self.dns else {})

    def endpoints(self) -> list[Address]:
        """Returns the address at which both sides currently reach each node."""
        return [(self.dns.resolve() if self.dns else host, port) for host, port in self._endpoints]

    def shard_of(self, key: str) -> int:
        """Returns the index of the primary that stores `key` if the setup is a Redis Cluster."""
        return key_slot(key.encode()) * self.setup.node_count // HASH_SLOTS

    def running_servers(self) -> list[Server]:
        return self.primaries + ([self.replica] if self.replica else [])

    def _start_node(self, index: int) -> Address:
        needs = self._needs
        port = self.sandbox.reserve_port()
        public_port = self.sandbox.reserve_port() if needs.round_trip else port
        on_eviction = partial(self._record_eviction, index)

        settings = list(needs.redis_settings)
        if needs.password:
            settings.append(f"user default on >{needs.password} ~* &* +@all")
        if self.setup.is_cluster:
            bus_port = self.sandbox.reserve_port()
            settings += [
                "cluster-enabled yes",
                f"cluster-port {bus_port}",
                f"cluster-announce-bus-port {bus_port}",
                f"cluster-announce-port {public_port}",
            ]

        self.primaries.append(Server(self.sandbox, f"redis-{index}", (LOCALHOST, port), settings, on_eviction))
        hosts = [LOCALHOST]
        if needs.routing:
            settings += [f"replicaof {LOCALHOST} {port}", f"replica-announce-ip {REPLICA_HOST}"]
            self.replica = Server(self.sandbox, "replica", (REPLICA_HOST, port), settings, on_eviction)
            hosts.append(REPLICA_HOST)

        if needs.round_trip:
            for host in hosts:
                start_relay(self.sandbox, (host, public_port), port, needs.round_trip)
        if needs.routing is Routing.HAPROXY:
            return start_haproxy(self.sandbox, (LOCALHOST, public_port), (REPLICA_HOST, public_port))
        return (LOCALHOST, public_port)

    def _form_cluster(self) -> None:
        count = len(self.primaries)
        for index, server in enumerate(self.primaries):
            first_slot = math.ceil(HASH_SLOTS * index / count)
            last_slot = math.ceil(HASH_SLOTS * (index + 1) / count) - 1
            server.admin.cluster("ADDSLOTSRANGE", first_slot, last_slot)
            server.admin.cluster("SET-CONFIG-EPOCH", index + 1)

            for other, endpoint in zip(self.primaries[:index], self._endpoints, strict=False):
                server.admin.cluster("MEET", *endpoint, other.admin.config_get("cluster-port")["cluster-port"])

        wait_until(
            lambda: all(server.admin.cluster("INFO")["cluster_state"] == "ok" for server in self.primaries),
            "the Redis Cluster forms",
        )

    def _proxy_flags(self) -> list[str]:
        addresses = [f"{Dns.HOSTNAME if self.dns else host}:{port}" for host, port in self._endpoints]
        if self.setup.is_cluster:
            urls = f"redis+cluster://{addresses[0]}"
        else:
            urls = ",".join(f"redis://{address}" for address in addresses)

        flags = ["--nodes-urls", urls, *self.setup.flags]
        if self._needs.password:
            flags += ["--nodes-password-file", str(self.password_file)]
        return flags

    def _record_eviction(self, node: int, key: str) -> None:
        if not key.startswith("cache:"):
            logging.info("node %d evicted %s", node, key)
        if key.endswith(RECORD_KEYS):
            self.history.record_evictions.append(time.monotonic())
        if name := lock_name(key):
            self.history.evictions.append(Eviction(time.monotonic(), node, name))
