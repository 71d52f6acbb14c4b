"""A Redis server, and the harness's own access to it."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import harness
from harness import Address, Redis, Sandbox, start_thread

#: The harness's user name and password. The events affect only the user `default`.
ADMIN = "harness"


def wait_until(is_met: Callable[[], object], expectation: str) -> None:
    """Waits for 30 seconds, in which redis-py's connection errors also count as false."""
    harness.wait_until(is_met, expectation, timeout=30, retry_on=(redis.ConnectionError, redis.TimeoutError))


def connect_as_admin(address: Address) -> Any:
    """Returns a client without retries. It is untyped, because each reply has a different type."""
    # RESP3 and the library's name and version each cost round trips, which would lengthen an outage.
    return redis.Redis(
        *address,
        username=ADMIN,
        password=ADMIN,
        decode_responses=True,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=None,
        protocol=2,
        driver_info=None,
    )


def lock_name(key: str) -> str:
    """Returns the name of the redlockd lock that `key` stores, or an empty string."""
    return key.partition("lock:")[2]


class Server(Redis):
    """A server with an administrator's connection, which also reports evictions."""

    def __init__(
        self, sandbox: Sandbox, name: str, address: Address, settings: list[str], on_eviction: Callable[[str], None]
    ) -> None:
        self.admin = connect_as_admin(address)
        #: The number of evictions, which unlike the one in `INFO` continues after a restart.
        self.evicted_keys = 0
        self._on_eviction = on_eviction

        lines = [
            "protected-mode no",
            'save ""',
            "enable-debug-command yes",
            "notify-keyspace-events Ee",
            "repl-diskless-sync-delay 0",
            f"user {ADMIN} on >{ADMIN} ~* &* +@all",
            f"masteruser {ADMIN}",
            f"masterauth {ADMIN}",
            *settings,
        ]
        super().__init__(sandbox, config="\n".join(lines) + "\n", name=name, host=address[0], port=address[1])
        self.snapshot = self.directory / "dump.rdb"

    def start(self) -> None:
        super().start()
        wait_until(self.admin.ping, f"{self.name} has loaded its data")

        subscription = self.admin.pubsub(ignore_subscribe_messages=True)
        subscription.subscribe("__keyevent@0__:evicted")
        start_thread(partial(self._record_evictions, subscription))

    def info(self, field: str) -> Any:
        return self.admin.info().get(field)

    def lock_names(self) -> frozenset[str]:
        return frozenset(map(lock_name, self.admin.keys("*lock:*")))

    def _record_evictions(self, subscription: Any) -> None:
        with suppress(redis.ConnectionError):
            for message in subscription.listen():
                self.evicted_keys += 1
                self._on_eviction(message["data"])
