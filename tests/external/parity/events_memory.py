"""Events on a Redis that also stores a cache."""

import itertools
import threading
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass

import redis

from harness import CheckFailed, require

from .deployment import Deployment, Needs
from .event import Condition, Incident
from .history import TTL
from .server import wait_until

MAX_MEMORY = 16 << 20
VALUE_SIZE = 4000
CACHE_TTL = 3600
WRITE_INTERVAL = 0.1
#: The seconds for which Redis rejects writes. A lease that cannot be renewed ends within this time.
FULL_DURATION = TTL + 1
FULL_CACHE_KEYS = 2000
SNAPSHOT_KEYS = 100_000


def _write_cache(deployment: Deployment, node: int, count: int) -> None:
    # The hash tag keeps the keys on this shard of a Redis Cluster.
    tag = next(tag for tag in itertools.count() if deployment.shard_of(str(tag)) == node)

    pipeline = deployment.primaries[node].admin.pipeline(transaction=False)
    for _ in range(count):
        pipeline.set(f"cache:{{{tag}}}:{uuid.uuid4().hex}", bytes(VALUE_SIZE), ex=CACHE_TTL)
    pipeline.execute()


@dataclass(frozen=True)
class EvictingCache(Condition):
    policy: str
    keys_per_second: int = 10
    subject = "memory"

    def declare(self, needs: Needs) -> None:
        needs.redis_settings += [f"maxmemory {MAX_MEMORY}", f"maxmemory-policy {self.policy}"]

    def prepare(self, deployment: Deployment) -> None:
        for node in range(deployment.setup.node_count):
            self._overfill(deployment, node)

    def sustain(self, deployment: Deployment, stop: threading.Event) -> None:
        baseline = {server: server.evicted_keys for server in deployment.running_servers()}
        while not stop.wait(WRITE_INTERVAL):
            for node in range(deployment.setup.node_count):
                # The other event of a pair may stop or demote the server.
                with suppress(redis.RedisError):
                    self._overfill(deployment, node)

        for server in deployment.primaries:
            evicted = server.evicted_keys - baseline[server]
            require(server.info("maxmemory_policy") == self.policy, f"the policy is {self.policy}")
            require(evicted >= 2 * self.keys_per_second, f"every node evicts steadily, but one evicted {evicted} keys")

    def _overfill(self, deployment: Deployment, node: int) -> None:
        used = deployment.primaries[node].admin.info("memory")["used_memory"]
        room = max(0, MAX_MEMORY - used) // VALUE_SIZE
        _write_cache(deployment, node, room + round(self.keys_per_second * WRITE_INTERVAL))


class FullMemory(Incident):
    """A full cache under `noeviction`, where a plain lock can be renewed but not acquired."""

    subject = "memory"
    is_disruptive = True

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            self._fill(deployment)
            self._require_full(deployment)
        time.sleep(FULL_DURATION)

        with deployment.control:
            # The other event of a pair may have emptied the server.
            if not deployment.history.losses:
                self._require_full(deployment)
            for server in deployment.running_servers():
                server.admin.config_set("maxmemory", 0)

    def _fill(self, deployment: Deployment) -> None:
        # With half of the cache above the limit, the clients' buffers decide nothing.
        limit = deployment.primaries[0].info("used_memory") + FULL_CACHE_KEYS * VALUE_SIZE // 2
        for node in range(deployment.setup.node_count):
            _write_cache(deployment, node, FULL_CACHE_KEYS)
        for server in deployment.running_servers():
            server.admin.config_set("maxmemory-policy", "noeviction", "maxmemory", limit)

    def _require_full(self, deployment: Deployment) -> None:
        for node in range(deployment.setup.node_count):
            with suppress(redis.OutOfMemoryError):
                _write_cache(deployment, node, 1)
                raise CheckFailed("expected that a full server rejects writes")


class BackgroundSave(Incident):
    subject = "memory"

    def prepare(self, deployment: Deployment) -> None:
        for server in deployment.primaries:
            server.admin.eval("for i = 1, ARGV[1] do redis.call('SET', 'cache:' .. i, i) end", 0, SNAPSHOT_KEYS)

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            server = deployment.primaries[0]
            server.snapshot.unlink(missing_ok=True)
            wait_until(lambda: not server.info("rdb_bgsave_in_progress"), "no other snapshot is being saved")
            server.admin.bgsave()
            wait_until(server.snapshot.exists, "BGSAVE writes a snapshot")
