"""An application's Redis server or Redis Cluster, and a proxy that keeps its own keys there."""

import contextlib
import os
import subprocess
import sys
import unittest
import uuid
from pathlib import Path

from cluster import PROGRAM, Proxy
from mock_proxy import until

import redlockd

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))
from harness import Redis, Sandbox

try:
    import redis
    import redis.asyncio
except ImportError:
    raise unittest.SkipTest("redis-py is not installed") from None

#: Whether to run the long form of the tests, as migration/run does.
IS_FULL = "MIGRATION_FULL" in os.environ


def connect(port, is_cluster=False, module=redis, **options):
    return (module.RedisCluster if is_cluster else module.Redis)(host="127.0.0.1", port=port, **options)


class Deployment:
    """Runs the servers until `close`. `flags` go to the proxy."""

    #: The proxy's database on a single server.
    DATABASE = 9

    def __init__(self, *flags, is_cluster=False):
        self._servers = {}
        self.is_cluster = is_cluster
        self._stack = Sandbox()
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self._stack)
            self.port = self._start_cluster() if is_cluster else self.start_redis()
            address = f"127.0.0.1:{self.port}"
            url = f"redis+cluster://{address}" if is_cluster else f"redis://{address}/{self.DATABASE}"
            nodes = ["--nodes-urls", url, "--nodes-key-prefix", "redlockd-lock:", "--nodes-timeout", "2s", *flags]
            subprocess.run([PROGRAM, "bootstrap", *nodes], env={}, check=True, capture_output=True)

            self._proxy_arguments = ["serve", *nodes, "--drain-delay", "0s"]
            listen = f"127.0.0.1:{self._stack.reserve_port()}"
            self.proxy = self._stack.enter_context(Proxy(*self._proxy_arguments, listen=listen))
            self.client = self._stack.enter_context(redlockd.Client(self.proxy.url))
            self.wait_until_ready()
            self.redis = self._stack.enter_context(self.connect())
            on_failure.pop_all()

    def close(self):
        self._stack.close()

    def connect(self, **options):
        return connect(self.port, self.is_cluster, **options)

    def environment(self, stage):
        """Returns the environment of a worker."""
        settings = {"REDLOCKD_SERVER": self.proxy.url, "REDLOCKD_STAGE": stage, "REDLOCKD_NAMESPACE": "shop"}
        return {**os.environ, **settings, "REDIS_PORT": str(self.port)}

    def restart_proxy(self):
        self.proxy.end()
        self.proxy = self._stack.enter_context(Proxy(*self._proxy_arguments, listen=self.proxy.address))
        self.wait_until_ready()

    def wait_until_ready(self):
        self.client.lock(uuid.uuid4().hex, ttl=2, wait=60).acquire().detach()

    def restart_redis(self):
        """Restarts a single server cleanly, with all its data."""
        server = self._servers[self.port]
        self.redis.config_set("save", "3600 1")
        self.redis.connection_pool.disconnect()
        server.process.stop(grace=60)
        server.start()

    def start_redis(self, *options):
        server = Redis(self._stack, "--save", "", *options)
        self._servers[server.port] = server
        return server.port

    def _start_cluster(self):
        members = []
        shards = []
        for epoch, slots in enumerate([(0, 5460), (5461, 10922), (10923, 16383)], 1):
            bus = self._stack.reserve_port()
            port = self.start_redis("--cluster-enabled", "yes", "--cluster-port", str(bus))
            shard = self._stack.enter_context(connect(port))
            shard.execute_command("CLUSTER", "SET-CONFIG-EPOCH", epoch)
            shard.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
            for member in members:
                shard.execute_command("CLUSTER", "MEET", "127.0.0.1", *member)
            members.append((port, bus))
            shards.append(shard)

        until("the cluster", lambda: all("state:ok" in str(each.execute_command("CLUSTER", "INFO")) for each in shards))
        return port
