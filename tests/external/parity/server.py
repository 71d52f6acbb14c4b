"""A Redis server, and the harness's own access to it."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .sandbox import Address, Sandbox, start_thread, wait_until

#: The harness's user name and password. The events affect only the user `default`.
ADMIN = "harness"


def connect_as_admin(address: Address) -> Any:
    """Returns a client without retries. It is untyped, because each reply has a different type."""
    # Omitting the library's name and version saves two round trips, which would lengthen an outage.
    return redis.Redis(
        *address,
        username=ADMIN,
        password=ADMIN,
        decode_responses=True,
        retry=Retry(NoBackoff(), 0),
        lib_name=None,
        lib_version=None,
    )


def lock_name(key: str) -> str:
    """Returns the name of the redlockd lock that `key` stores, or an empty string."""
    return key.partition("lock:")[2]


class Server:
    def __init__(
        self, sandbox: Sandbox, name: str, address: Address, settings: list[str], on_eviction: Callable[[str], None]
    ) -> None:
        self.address = address
        self.admin = connect_as_admin(address)
        #: The number of evictions, which unlike the one in `INFO` continues after a restart.
        self.evicted_keys = 0
        self.snapshot = sandbox.directory / f"{name}.rdb"
        self._sandbox = sandbox
        self._name = name
        self._on_eviction = on_eviction
        self._config = sandbox.directory / f"{name}.conf"

        lines = [
            f"bind {address[0]}",
            f"port {address[1]}",
            "protected-mode no",
            'save ""',
            f"dbfilename {self.snapshot.name}",
            f"cluster-config-file {name}.nodes",
            "enable-debug-command yes",
            "notify-keyspace-events Ee",
            "repl-diskless-sync-delay 0",
            f"user {ADMIN} on >{ADMIN} ~* &* +@all",
            f"masteruser {ADMIN}",
            f"masterauth {ADMIN}",
            *settings,
        ]
        self._config.write_text("\n".join(lines) + "\n")
        self.start()

    def start(self) -> None:
        self.process = self._sandbox.spawn(self._name, ["redis-server", self._config])
        wait_until(self.admin.ping, f"{self._name} starts")

        subscription = self.admin.pubsub(ignore_subscribe_messages=True)
        subscription.subscribe("__keyevent@0__:evicted")
        start_thread(partial(self._record_evictions, subscription))

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def info(self, field: str) -> Any:
        return self.admin.info().get(field)

    def lock_names(self) -> frozenset[str]:
        return frozenset(map(lock_name, self.admin.keys("*lock:*")))

    def _record_evictions(self, subscription: Any) -> None:
        with suppress(redis.ConnectionError):
            for message in subscription.listen():
                self.evicted_keys += 1
                self._on_eviction(message["data"])
