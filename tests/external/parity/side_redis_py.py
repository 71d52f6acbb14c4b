"""Locks through redis-py's `Lock`, with the timeout, retries and renewals of redlockd's client."""

import time
import uuid
from collections.abc import Callable
from functools import cache

import redis
from redis.backoff import NoBackoff
from redis.exceptions import LockNotOwnedError
from redis.lock import Lock
from redis.retry import Retry
from redlockd.failover import backoff
from redlockd.manager import RETRY_TIMEOUT
from redlockd.proxy import CALL_TIMEOUT

from harness import Address

from .deployment import Deployment
from .history import Kind
from .side import Lease, LockFailure


@cache
def _client(address: Address, password: str | None, timeout: float) -> redis.Redis:
    """Returns a client without the default pool limit and RESP3 handshake, which would handicap it."""
    return redis.Redis(
        *address,
        password=password,
        socket_timeout=timeout,
        socket_connect_timeout=timeout,
        retry=Retry(NoBackoff(), 0),
        max_connections=2**31,
        protocol=2,
    )


class RedisPySide:
    """An application that follows DNS and its password file at once, which is redis-py's best case.

    `Lock` supports only one server, so it uses the first of several independent ones.
    """

    def __init__(self, deployment: Deployment, ttl: float) -> None:
        self.ttl = ttl
        self._deployment = deployment

    def client_for(self, key: str, timeout: float = CALL_TIMEOUT) -> redis.Redis:
        deployment = self._deployment
        password = deployment.password_file.read_text() if deployment.password_file.exists() else None
        # After a timeout, `RedisCluster` closes connections that other threads are reading.
        node = deployment.shard_of(key) if deployment.setup.is_cluster else 0
        return _client(deployment.endpoints()[node], password, timeout)

    def acquire(self, name: str, kind: Kind, wait: float) -> Lease:
        return RedisPyLease(self, name, kind, wait)


class RedisPyLease:
    def __init__(self, side: RedisPySide, name: str, kind: Kind, wait: float) -> None:
        self.token: int | None = None
        self.keys: tuple[str, ...] = (name,)
        self._side = side
        self._key = f"redis-py:{name}"
        self._value = uuid.uuid4().hex
        self._lock = Lock(side.client_for(self._key), self._key, timeout=side.ttl, blocking_timeout=wait)
        #: Whether a failed attempt of the current operation may have taken effect.
        self._is_in_doubt = False

        try:
            if kind is Kind.FIRST_ATTEMPT:
                self._lock.redis = side.client_for(self._key, timeout=side.ttl)
                is_granted = self._acquire_once()
            else:
                is_granted = self._retry(self._acquire_once, time.monotonic() + wait + RETRY_TIMEOUT)
        except redis.RedisError as error:
            raise LockFailure(error) from error
        if not is_granted:
            raise LockFailure("the lock is held")
        self._renewed_at = time.monotonic()

    def keep(self) -> None:
        if time.monotonic() < self._renewed_at + self._side.ttl / 3:
            return
        try:
            self._retry(self._lock.reacquire, self._renewed_at + self._side.ttl)
        except redis.RedisError as error:
            raise LockFailure(error) from error
        self._renewed_at = time.monotonic()

    def release(self) -> None:
        try:
            self._retry(self._lock.release, time.monotonic() + RETRY_TIMEOUT)
        except LockNotOwnedError as error:
            if not self._is_in_doubt:
                raise LockFailure(error) from error
        except redis.RedisError:
            pass  # The work is done, and the lock expires.

    def _acquire_once(self) -> bool:
        # A retry must recognize its own key, as redlockd does through the request ID.
        return (self._is_in_doubt and self._lock.owned()) or bool(self._lock.acquire(token=self._value))

    def _retry[T](self, operation: Callable[[], T], deadline: float) -> T:
        failures = 0
        while True:
            self._is_in_doubt = failures > 0
            # `Lock.release` clears the value even if it fails.
            self._lock.local.token = self._value.encode()
            try:
                self._lock.redis = self._side.client_for(self._key)
                return operation()
            except redis.RedisError as error:
                failures += 1
                delay = backoff(failures)
                if isinstance(error, LockNotOwnedError) or time.monotonic() + delay > deadline:
                    raise
            time.sleep(delay)
