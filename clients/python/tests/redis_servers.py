"""An application's Redis server or Redis Cluster, and a proxy that keeps its own keys there."""

import contextlib
import os
import socket
import subprocess
import tempfile
import unittest

from cluster import PROGRAM, Proxy
from mock_proxy import until

import redlockd

try:
    import redis
    import redis.asyncio
except ImportError:
    raise unittest.SkipTest("redis-py is not installed") from None

#: Whether to run the long form of the tests, as migration/run does.
IS_FULL = "MIGRATION_FULL" in os.environ


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def connect(port, is_cluster=False, module=redis, **options):
    return (module.RedisCluster if is_cluster else module.Redis)(host="127.0.0.1", port=port, **options)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Deployment:
    """Runs the servers until `close`. `flags` go to the proxy."""

    def __init__(self, *flags, is_cluster=False):
        self.is_cluster = is_cluster
        with contextlib.ExitStack() as self._stack:
            self.port = self._start_cluster() if is_cluster else self.start_redis()
            url = f"redis+cluster://127.0.0.1:{self.port}" if is_cluster else f"redis://127.0.0.1:{self.port}/9"
            nodes = ["--nodes-urls", url, "--nodes-key-prefix", "redlockd-lock:", "--nodes-timeout", "2s", *flags]
            subprocess.run([PROGRAM, "bootstrap", *nodes], env={}, check=True, capture_output=True)

            self.proxy = self._stack.enter_context(Proxy("serve", *nodes, "--drain-delay", "0s"))
            self.client = self._stack.enter_context(redlockd.Client(self.proxy.url))
            self.client.lock("ready", ttl=2, wait=60).acquire().detach()
            self.redis = self._stack.enter_context(self.connect())
            self._stack = self._stack.pop_all()

    def close(self):
        self._stack.close()

    def connect(self, **options):
        return connect(self.port, self.is_cluster, **options)

    def environment(self, stage):
        """Returns the environment of a worker."""
        settings = {"REDLOCKD_SERVER": self.proxy.url, "REDLOCKD_STAGE": stage, "REDLOCKD_NAMESPACE": "shop"}
        return {**os.environ, **settings, "REDIS_PORT": str(self.port)}

    def start_redis(self, *options):
        port = free_port()
        directory = self._stack.enter_context(tempfile.TemporaryDirectory())
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", *options]
        server = self._stack.enter_context(subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL))
        self._stack.callback(server.kill)
        until("Redis to listen", lambda: is_listening(port))
        return port

    def _start_cluster(self):
        members = []
        shards = []
        for epoch, slots in enumerate([(0, 5460), (5461, 10922), (10923, 16383)], 1):
            bus = free_port()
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
