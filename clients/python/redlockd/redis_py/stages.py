"""The operations of a lock in each stage. The *key* is redis-py's lock, and the *lease* redlockd's."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Callable, NamedTuple, TypeVar

from redis.exceptions import LockNotOwnedError, RedisClusterException, RedisError, ResponseError

from .. import clock
from ..options import default_owner
from . import library
from .drivers import Driver
from .settings import Settings, lock_name
from .timed_lease import TimedLease

T = TypeVar("T")

# An owner label has at most 128 bytes. It names the process, and ends with a hash of the token.
_MAX_PROCESS_LABEL_BYTES = 88
_TOKEN_HASH_DIGITS = 32

_REDIS_ERRORS = (RedisError, RedisClusterException)

_log = logging.getLogger("redlockd")


class Attempt(NamedTuple):
    """The arguments of `acquire` that redis-py does not pass to `do_acquire`."""

    #: The time at which the wait ends.
    deadline: float = 0.0
    #: Whether redis-py has generated the token, so that no other holder has it.
    has_unique_token: bool = False


@dataclass
class Grant:
    """The last successful acquire, which a lock stores beside its token."""

    token: bytes
    has_unique_token: bool
    #: The lease, or `None` in the stage `redis`.
    lease: TimedLease | None
    #: Whether a release has returned its result.
    is_settled: bool = False


class StagedLock:
    """A view of a redis-py lock for one call. All state is in that lock's `local`."""

    def __init__(self, lock: Any, settings: Settings, driver: Driver) -> None:
        self._lock = lock
        self._settings = settings
        self._driver = driver
        self._original = driver.original

    @property
    def _name(self) -> str:
        return lock_name(self._settings.namespace, *library.locate_key(self._lock))

    @property
    def _token(self) -> object:
        return getattr(self._lock.local, "token", None)

    @property
    def lease(self) -> TimedLease | None:
        """The lease that this lock object has acquired with its current token, if any."""
        grant = self._find_grant(self._token)
        return None if grant is None else grant.lease

    @property
    def last_grant(self) -> Grant | None:
        """The last successful acquire of this lock object, if any."""
        return getattr(self._lock.local, "redlockd_grant", None)

    def _find_grant(self, token: object) -> Grant | None:
        grant = self.last_grant
        if grant is None or grant.is_settled or token is None or grant.token != library.encode(self._lock, token):
            return None
        return grant

    def _owner_suffix(self, token: object) -> str:
        return " token:" + hashlib.sha256(library.encode(self._lock, token)).hexdigest()[:_TOKEN_HASH_DIGITS]

    # Acquiring

    async def acquire(self, token: object, attempt: Attempt) -> bool:
        """Tries the key once, and then waits for the lease. redis-py's loop repeats this call."""
        lease = None
        if self._settings.uses_redlockd:
            lease = await self._acquire_with_lease(token, attempt)
            if lease is None:
                return False
        elif not await self._take_key(token):
            return False

        self._lock.local.redlockd_grant = Grant(library.encode(self._lock, token), attempt.has_unique_token, lease)
        return True

    async def _acquire_with_lease(self, token: object, attempt: Attempt) -> TimedLease | None:
        library.require_script(self._lock.lua_release, self._original.LUA_RELEASE_SCRIPT, "lua_release")
        timeout = _truncate(self._lock.timeout) if self._lock.timeout else math.inf
        if timeout <= 0:
            raise ResponseError(f"invalid expire time: the timeout must be at least 0.001, got {self._lock.timeout}")

        process = default_owner(os.getpid()).encode()[:_MAX_PROCESS_LABEL_BYTES].decode(errors="ignore")
        owner = process + self._owner_suffix(token)
        lease = TimedLease(self._settings.client, self._name)
        has_key = False

        async def take_lease(deadline: float) -> bool:
            acquire = lease.acquire(owner, timeout, max(deadline - clock.now(), 0.0))
            return await self._driver.proxy(lease.engine, acquire, must_finish=False)

        try:
            if not self._settings.uses_redis:
                return lease if await take_lease(attempt.deadline) else None

            has_key = await self._take_key(token)
            if not has_key:
                return None

            if await take_lease(clock.now()):
                if await self._refresh_key(token):
                    return lease
            else:
                # A waiter that is killed must not leave a key, which may have no timeout.
                await self._release_key(token)
                has_key = False
                if clock.now() >= attempt.deadline or not await take_lease(attempt.deadline):
                    return None
                if await self._take_key(token):
                    return lease

            await self._driver.proxy(lease.engine, lease.release())
            if has_key:  # A lagging replica may have hidden it.
                await self._release_key(token)
            return None
        except BaseException as error:
            lease.abandon()
            # A cancelled SET may have run. If it has not, a reused token may be another holder's.
            was_cancelled = self._settings.uses_redis and not isinstance(error, _REDIS_ERRORS)
            if (has_key or (was_cancelled and attempt.has_unique_token)) and not isinstance(error, GeneratorExit):
                with contextlib.suppress(*_REDIS_ERRORS):
                    await self._release_key(token)
            raise

    async def _take_key(self, token: object) -> bool:
        return bool(await self._driver.redis(self._original.do_acquire(self._lock, token)))

    async def _refresh_key(self, token: object) -> bool:
        """Resets the key's timeout after the request for the lease, or retakes a key that has ended."""
        lock = self._lock
        if lock.timeout:
            call = lock.lua_reacquire(keys=[lock.name], args=[token, int(lock.timeout * 1000)], client=lock.redis)
            is_held = bool(await self._driver.redis(call))
        else:
            stored = await self._driver.redis(lock.redis.get(lock.name))
            is_held = stored is not None and library.encode(lock, stored) == library.encode(lock, token)
        return is_held or await self._take_key(token)

    # Inspecting

    async def locked(self) -> bool:
        """Returns whether anyone holds the key or the lease."""
        if self._settings.uses_redis and await self._driver.redis(self._original.locked(self._lock)):
            return True
        return self._settings.uses_redlockd and await self._find_lease_id(None) is not None

    async def owned(self) -> bool:
        """Returns whether the lock's token holds the lock."""
        has_key = self._settings.uses_redis and bool(await self._driver.redis(self._original.owned(self._lock)))
        token = self._token
        if not self._settings.uses_redlockd or token is None:
            return has_key

        lease = self.lease
        if lease is None:  # The token may come from a worker in a neighbouring stage.
            return has_key or await self._find_lease_id(token) is not None

        # A holder does not release a lock that it has lost, so the remaining half must end here.
        if self._settings.uses_redis and not has_key:
            await self._driver.proxy(lease.engine, lease.set_end(clock.now()))
            return False
        if await self._driver.proxy(lease.engine, lease.check()) or await self._find_successor(token):
            return True
        if has_key:
            await self._release_key(token)
        return False

    async def _find_successor(self, token: object) -> str | None:
        """Returns the public ID of a later lease with the same token, which redis-py counts as owned."""
        grant = self._find_grant(token)
        return None if grant is None or grant.has_unique_token else await self._find_lease_id(token)

    async def _find_lease_id(self, token: object) -> str | None:
        """Returns the public ID of the lease that `token` holds. With `None`, any holder matches."""
        engine = self._settings.client._ensure_engine()
        held = await self._driver.proxy(engine, engine.manager.holder(self._name, self._settings.uses_redlockd))
        if held is None or (token is not None and not str(held.get("owner")).endswith(self._owner_suffix(token))):
            return None
        return str(held.get("lease"))

    # Releasing

    async def release(self, token: object) -> None:
        """Releases the lock of `token`, or raises `LockNotOwnedError`."""
        grant = self._find_grant(token)
        if grant is None:
            was_held = await self.release_by_name(library.encode(self._lock, token))
        elif grant.lease is None:
            was_held = await self._release_key(token)
        else:
            was_held = await self._release_own(token, grant.lease)

        if grant is not None:
            grant.is_settled = True  # Clearing `local` could drop the grant of another thread.
        if not was_held:
            raise library.not_owned(self._lock, "release")

    async def _release_own(self, token: object, lease: TimedLease) -> bool:
        # An earlier call that failed may have released either lock.
        is_retry = lease.is_released
        try:
            had_lease = await self._driver.proxy(lease.engine, lease.release())
            if not had_lease and (successor := await self._find_successor(token)):
                had_lease = await self._delete_lease(successor)
        except BaseException:
            lease.abandon()
            raise
        finally:
            had_key = not self._settings.uses_redis or await self._release_key(token)
        return (had_lease and had_key) or is_retry

    async def _release_key(self, token: object) -> bool:
        """Deletes the key if `token` holds it, or with `None` in any case. Returns whether it did."""
        if token is None:
            return bool(await self._driver.redis(self._lock.redis.delete(self._lock.name), must_finish=True))
        try:
            await self._driver.redis(self._original.do_release(self._lock, token), must_finish=True)
        except LockNotOwnedError:
            return False
        return True

    async def release_by_name(self, token: bytes | None) -> bool:
        """Ends the key and the lease of `token`, or of anyone. Returns whether there was either.

        The holder may be in the stage `both`, so every stage tries both locks.
        """
        settings = self._settings
        lease_id = None
        had_lease = None
        try:
            # Look first. Once the key is free, the lease can be the next holder's.
            lease_id = await self._call(self._find_lease_id(token), settings.uses_redlockd)
        finally:
            try:
                had_key = await self._call(self._release_key(token), settings.uses_redis)
            finally:
                if lease_id is not None:
                    had_lease = await self._call(self._delete_lease(lease_id), settings.uses_redlockd)
        return bool(had_key or had_lease)

    async def _delete_lease(self, lease_id: str) -> bool:
        engine = self._settings.client._ensure_engine()
        return await self._driver.proxy(engine, engine.manager.delete_lease(self._name, lease_id, "released by name"))

    async def _call(self, call: Awaitable[T], is_required: bool) -> T | None:
        """Awaits a call. Only logs the failure of a server on which this stage does not depend."""
        try:
            return await call
        except _REDIS_ERRORS as error:
            if is_required:
                raise
            _log.info("%s: failed to release a lock that another stage may hold: %s", self._name, error)
            return None

    # Extending

    async def extend(self, seconds: float, replace_ttl: bool) -> bool:
        """Adds to the remaining time or replaces it. Returns true, or raises a `LockError`."""
        lock = self._lock
        if not self._settings.uses_redlockd:
            return bool(await self._driver.redis(self._original.do_extend(lock, seconds, replace_ttl)))

        is_redbeat = library.has_redbeat_script(lock)
        if not is_redbeat:
            library.require_script(lock.lua_extend, self._original.LUA_EXTEND_SCRIPT, "lua_extend")
        lease = self.lease
        if lease is not None and lease.end == math.inf:
            raise library.not_owned(lock, "extend")
        if lease is None or not await self._extend_key(self._original.do_extend, seconds, replace_ttl):
            raise await self._explain_failure("extend")

        ignores_empty = library.IGNORES_EMPTY_EXTENSION and not is_redbeat
        change = _move_end(lease, _truncate(seconds), replace_ttl or is_redbeat, ignores_empty)
        if not await self._driver.proxy(lease.engine, change):
            raise await self._explain_failure("extend")
        return True

    async def reacquire(self) -> bool:
        """Resets the remaining time to the timeout. Returns true, or raises a `LockError`."""
        lock = self._lock
        if not self._settings.uses_redlockd:
            return bool(await self._driver.redis(self._original.do_reacquire(lock)))

        library.require_script(lock.lua_reacquire, self._original.LUA_REACQUIRE_SCRIPT, "lua_reacquire")
        lease = self.lease
        if lease is None or not await self._extend_key(self._original.do_reacquire):
            raise await self._explain_failure("reacquire")

        change = _move_end(lease, _truncate(lock.timeout), True, library.IGNORES_EMPTY_EXTENSION)
        if not await self._driver.proxy(lease.engine, change):
            raise await self._explain_failure("reacquire")
        return True

    async def _extend_key(self, method: Callable[..., object], *arguments: object) -> bool:
        """Calls a method of redis-py if the stage has a key. Returns false if that key has ended."""
        try:
            return not self._settings.uses_redis or bool(await self._driver.redis(method(self._lock, *arguments)))
        except LockNotOwnedError:
            return False

    async def _explain_failure(self, action: str) -> Exception:
        if await self.owned():
            return library.not_acquired_here(self._lock, action)
        return library.not_owned(self._lock, action)


async def _move_end(lease: TimedLease, seconds: float, is_from_now: bool, ignores_empty: bool) -> bool:
    """Sets a lease's end to `seconds` after now or after its current end. Returns whether it is held."""
    if not is_from_now and not await lease.check():
        return False

    now = clock.now()
    end = (now if is_from_now else lease.end) + seconds
    if end <= now and ignores_empty:
        return await lease.check()
    return await lease.set_end(end)


def _truncate(seconds: float) -> float:
    """Rounds towards zero to whole milliseconds, as redis-py does."""
    return int(seconds * 1000) / 1000
