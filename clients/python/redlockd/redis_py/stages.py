"""The operations of a lock in each stage. The *key* is redis-py's lock, and the *lease* redlockd's."""

import asyncio
import contextlib
import functools
import hashlib
import logging
import math
import os
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, NamedTuple

from redis.exceptions import LockError, LockNotOwnedError, RedisClusterException, RedisError, ResponseError

from .. import clock
from ..errors import NotAllowed
from ..options import default_owner
from . import library, plain_commands, releases, task_queues, unsupported
from .drivers import Driver
from .settings import Settings, lock_name
from .timed_lease import RELEASED_WITH_TOKEN, TimedLease

# An owner label has at most 128 bytes. It names the process, and ends with a hash of the token.
_MAX_PROCESS_LABEL_BYTES = 88
_TOKEN_HASH_DIGITS = 32

# An attempt counts as refused after this many grants have expired before the caller could run.
_MAX_LOST_GRANTS = 3

# Seconds after the end of a wait from which a refusal shows that the caller was blocked.
_LATE_REFUSAL = 0.5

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
        self._stays_in_redis = task_queues.is_broker_lock(lock)
        if self._stays_in_redis:
            settings = settings._replace(uses_redis=True, uses_redlockd=False)
        self._settings = settings
        self._driver = driver
        self._original = driver.original
        #: Whether a release of the key continues after this call's cancellation.
        self._has_detached_release = False

    def watch(self) -> None:
        """Records the use of the lock, so that plain commands on its key are reported."""
        if self._stays_in_redis:
            return
        keyless = None if self._settings.uses_redis else plain_commands.KeylessLock(self._settings.client, self._name)
        plain_commands.watch(self._lock, keyless)

    @functools.cached_property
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

    def _refuse_or_warn(self, call: unsupported.UnsupportedCall) -> None:
        if self._settings.uses_redlockd:
            raise call.error
        if not self._stays_in_redis:
            call.warn_once(self._lock.name)

    def _check_script(self, attribute: str, original: str) -> None:
        if getattr(getattr(self._lock, attribute), "script", None) != original:
            self._refuse_or_warn(unsupported.custom_script(attribute))

    async def _wait_for_release(self) -> None:
        if releases.running and releases.is_running_elsewhere(self._name):
            await self._driver.poll(releases.wait(self._name))

    # Acquiring

    async def acquire(self, token: object, attempt: Attempt) -> bool:
        """Tries the key once, and then waits for the lease. redis-py's loop repeats this call."""
        self._check_script("lua_release", self._original.LUA_RELEASE_SCRIPT)
        if self._lock.timeout and _truncate(self._lock.timeout) > unsupported.MAX_TIMEOUT:
            self._refuse_or_warn(unsupported.excessive_timeout(self._lock.timeout))

        if clock.now() >= attempt.deadline:
            await self._wait_for_release()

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
        timeout = _truncate(self._lock.timeout) if self._lock.timeout else math.inf
        if timeout <= 0:
            raise ResponseError(f"invalid expire time: the timeout must be at least 0.001, got {self._lock.timeout}")

        for _ in range(_MAX_LOST_GRANTS):
            lease = TimedLease(self._settings.client, self._name)
            may_wait = clock.now() < attempt.deadline
            if not await self._take_locks(token, lease, timeout, attempt):
                if may_wait and clock.now() > attempt.deadline + _LATE_REFUSAL:
                    continue  # redis-py also polls once more when a blocked loop resumes.
                return None
            # Nothing may be awaited between this check and the return to the application.
            if lease.is_fresh or await self._refresh_or_release(token, lease):
                return lease
        return None

    async def _refresh_or_release(self, token: object, lease: TimedLease) -> bool:
        """Restarts the timeout of a grant that a blocked caller sees late. Returns whether it is held."""
        uses_redis = self._settings.uses_redis
        try:
            has_lease = await self._driver.proxy(lease.engine, lease.refresh())
            if has_lease and (not uses_redis or await self._refresh_key(token)) and lease.has_time_left:
                return True

            await self._driver.proxy(lease.engine, lease.release())
            if uses_redis:
                await self._release_key(token)
            return False
        except BaseException as error:
            await self._abandon(token, lease, uses_redis and not self._has_detached_release, error)
            raise

    async def _abandon(self, token: object, lease: TimedLease, has_key: bool, cause: BaseException) -> None:
        lease.abandon()
        if has_key and not isinstance(cause, GeneratorExit):
            with contextlib.suppress(*_REDIS_ERRORS):
                await self._release_key(token)

    async def _take_locks(self, token: object, lease: TimedLease, timeout: float, attempt: Attempt) -> bool:
        """Takes the lease and, in `both`, the key. Holds neither unless it returns true."""
        owner = _label_process(os.getpid()) + self._owner_suffix(token)
        has_key = False

        def take_lease(deadline: float) -> Awaitable[bool]:
            acquire = lease.acquire(owner, timeout, max(deadline - clock.now(), 0.0), self._settings.best_effort_token)
            return self._driver.proxy(lease.engine, acquire, must_finish=False)

        try:
            if not self._settings.uses_redis:
                return await take_lease(attempt.deadline)

            has_key = await self._take_key(token)
            if not has_key:
                return False

            if await take_lease(clock.now()):
                if await self._refresh_key(token):
                    return True
            else:
                # A waiter that is killed must not leave a key, which may have no timeout.
                await self._release_key(token)
                has_key = False
                if clock.now() >= attempt.deadline or not await take_lease(attempt.deadline):
                    return False
                if await self._take_key(token):
                    return True

            await self._driver.proxy(lease.engine, lease.release())
            if has_key:  # A lagging replica may have hidden it.
                await self._release_key(token)
            return False
        except BaseException as error:
            # A cancelled SET may have run. If it has not, a reused token may be another holder's.
            was_cancelled = self._settings.uses_redis and not isinstance(error, _REDIS_ERRORS)
            has_key = has_key and not self._has_detached_release
            await self._abandon(token, lease, has_key or (was_cancelled and attempt.has_unique_token), error)
            raise

    async def _take_key(self, token: object) -> bool:
        return bool(await self._driver.redis(self._original.do_acquire, self._lock, token))

    async def _refresh_key(self, token: object) -> bool:
        """Resets the key's timeout after the request for the lease, or retakes a key that has ended."""
        lock = self._lock
        if lock.timeout:
            arguments = [token, int(lock.timeout * 1000)]
            is_held = await self._driver.redis(lock.lua_reacquire, keys=[lock.name], args=arguments, client=lock.redis)
        else:
            stored = await self._driver.redis(lock.redis.get, lock.name)
            is_held = stored is not None and library.encode(lock, stored) == library.encode(lock, token)
        return bool(is_held) or await self._take_key(token)

    # Inspecting

    async def locked(self) -> bool:
        """Returns whether anyone holds the key or the lease."""
        await self._wait_for_release()
        if self._settings.uses_redis and await self._driver.redis(self._original.locked, self._lock):
            return True
        return self._settings.uses_redlockd and await self._find_lease_id(None) is not None

    async def owned(self) -> bool:
        """Returns whether the lock's token holds the lock."""
        has_key = self._settings.uses_redis and bool(await self._driver.redis(self._original.owned, self._lock))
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
        if await self._driver.proxy(lease.engine, lease.has_remaining_hold()):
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
        else:
            was_held = await self._release_grant(grant)
            grant.is_settled = True  # Clearing `local` could drop the grant of another thread.
        if not was_held:
            raise library.not_owned(self._lock, "release")

    async def _release_grant(self, grant: Grant) -> bool:
        """Releases all that an acquire has taken, even if the caller is cancelled."""

        def release() -> Awaitable[bool]:
            if grant.lease is None:
                return self._delete_key(grant.token)
            return self._release_own(grant, grant.lease, self._settings.uses_redis)

        # A cancelled command may have run. A reused token can then be the next holder's, so its release
        # must not be repeated. Any other starts at once, which keeps it before the program's next command.
        finish = self._driver.finish_repeatable if grant.has_unique_token else self._driver.finish
        if grant.lease is None and (grant.has_unique_token or not self._driver.defers_work):
            return await finish(release)
        name = self._name if grant.lease is None else grant.lease.name
        return await releases.track(name, lambda: finish(release))

    async def _release_own(self, grant: Grant, lease: TimedLease, has_key: bool) -> bool:
        # An earlier call that failed may have released either lock.
        is_retry = lease.is_released
        try:
            finish_lease = self._driver.start(lease.engine, lease.release)
            try:
                had_key = not has_key or await self._delete_key(grant.token)
            except _REDIS_ERRORS:
                await finish_lease()
                raise

            had_lease = await finish_lease()
            if not had_lease and self.last_grant is grant and (successor := await self._find_successor(grant.token)):
                had_lease = await self._delete_lease(successor)
        except BaseException:
            lease.abandon()
            raise
        return (had_lease and had_key) or is_retry

    async def release_with_override(self, token: object, release: Callable[[], object]) -> None:
        """Calls `release`, which runs a subclass's `do_release`, and then ends any lease that it leaves."""
        grant = self._find_grant(token)

        def run() -> Awaitable[None]:
            return self._run_override(token, grant, release)

        # Without the lease's lock ID, nothing can end it in the background.
        await releases.track(self._name, lambda: self._driver.finish(run) if grant is None else run())

    async def _run_override(self, token: object, grant: Grant | None, release: Callable[[], object]) -> None:
        uses_redlockd = self._settings.uses_redlockd
        lease_id = None

        async def end_lease() -> bool:
            if grant is None:
                return lease_id is not None and bool(await self._call(self._delete_lease(lease_id), uses_redlockd))
            if grant.lease is None or grant.lease.is_released:
                return False
            was_held = await self._release_own(grant, grant.lease, has_key=False)
            grant.is_settled = True
            return was_held

        try:
            try:
                if grant is None and token is not None and not self._stays_in_redis:
                    lease_id = await self._call(self._find_lease_id(token), uses_redlockd)
            finally:
                await self._driver.redis(release)
        except LockError:
            # In the stage `redlockd`, the subclass never finds its key.
            if not await end_lease() or self._settings.uses_redis:
                raise
        except BaseException as error:
            # If redis-py keeps the token after a network error, the holder still owns the lock.
            can_retry = isinstance(error, library.NETWORK_ERRORS) and self._token == token
            if grant is not None and grant.lease is not None and not (can_retry or grant.lease.is_released):
                grant.lease.abandon()
            raise
        else:
            await end_lease()

    async def _release_key(self, token: object) -> bool:
        """Runs `_delete_key` to its end, even if the caller is cancelled."""
        try:
            return await self._driver.finish(lambda: self._delete_key(token))
        except asyncio.CancelledError:
            self._has_detached_release = True  # A second one could hit the next holder of a reused token.
            raise

    async def _delete_key(self, token: object) -> bool:
        """Deletes the key if `token` holds it, or with `None` in any case. Returns whether it did."""
        if token is None:
            return bool(await self._driver.redis(self._lock.redis.delete, self._lock.name))
        try:
            await self._driver.redis(self._original.do_release, self._lock, token)
        except LockNotOwnedError:
            return False
        return True

    async def release_by_name(self, token: bytes | None) -> bool:
        """Ends the key and the lease of `token`, or of anyone. Returns whether there was either.

        The holder may be in the stage `both`, so every stage tries both locks.
        """
        if self._stays_in_redis:
            return await self._release_key(token)
        return await releases.track(self._name, lambda: self._driver.finish(lambda: self._release_both_by_name(token)))

    async def _release_both_by_name(self, token: bytes | None) -> bool:
        settings = self._settings
        reason = "released by name" if token is None else RELEASED_WITH_TOKEN
        lease_id = None
        had_lease = None
        try:
            # Look first. Once the key is free, the lease can be the next holder's.
            lease_id = await self._call(self._find_lease_id(token), settings.uses_redlockd)
        finally:
            try:
                had_key = await self._call(self._delete_key(token), settings.uses_redis)
            finally:
                if lease_id is not None:
                    had_lease = await self._call(self._delete_lease(lease_id, reason), settings.uses_redlockd)
        return bool(had_key or had_lease)

    async def _delete_lease(self, lease_id: str, reason: str = RELEASED_WITH_TOKEN) -> bool:
        engine = self._settings.client._ensure_engine()
        return await self._driver.proxy(engine, engine.manager.delete_lease(self._name, lease_id, reason))

    async def _call[T](self, call: Awaitable[T], is_required: bool) -> T | None:
        """Awaits a call. Only logs the failure of a server on which this stage does not depend.

        A proxy's denial is always raised, because it would leave a lease held at every such release.
        """
        try:
            return await call
        except _REDIS_ERRORS as error:
            if is_required or isinstance(error.__cause__, NotAllowed):
                raise
            _log.info("%s: failed to release a lock that another stage may hold: %s", self._name, error)
            return None

    # Extending

    async def extend(self, seconds: float, replace_ttl: bool) -> bool:
        """Adds to the remaining time or replaces it. Returns true, or raises a `LockError`."""
        lock = self._lock
        is_redbeat = library.has_redbeat_script(lock)
        if not is_redbeat:
            self._check_script("lua_extend", self._original.LUA_EXTEND_SCRIPT)
        if self.lease is not None and self.lease.end == math.inf:
            raise library.not_owned(lock, "extend")

        ignores_empty = library.IGNORES_EMPTY_EXTENSION and not is_redbeat
        return await self._extend_locks(
            "extend",
            lambda: self._original.do_extend(lock, seconds, replace_ttl),
            lambda lease: _move_end(lease, _truncate(seconds), replace_ttl or is_redbeat, ignores_empty),
        )

    async def reacquire(self) -> bool:
        """Resets the remaining time to the timeout. Returns true, or raises a `LockError`."""
        self._check_script("lua_reacquire", self._original.LUA_REACQUIRE_SCRIPT)
        return await self._extend_locks(
            "reacquire",
            lambda: self._original.do_reacquire(self._lock),
            lambda lease: _move_end(lease, _truncate(self._lock.timeout), True, library.IGNORES_EMPTY_EXTENSION),
        )

    async def _extend_locks(
        self,
        action: str,
        extend_key: Callable[[], object],
        extend_lease: Callable[[TimedLease], Coroutine[Any, Any, bool]],
    ) -> bool:
        if not self._settings.uses_redlockd:
            is_copy = self._find_grant(self._token) is None
            is_extended = bool(await self._driver.redis(extend_key))
            if is_copy and is_extended:
                self._refuse_or_warn(unsupported.copied_token(self._lock, action))
            return is_extended

        lease = self.lease
        if lease is not None:
            had_time_left = lease.has_time_left
            with contextlib.suppress(LockNotOwnedError):
                has_key = not self._settings.uses_redis or await self._driver.redis(extend_key)
                if has_key and await self._driver.proxy(lease.engine, extend_lease(lease)):
                    return True
            if had_time_left and lease.is_released:  # Redis would have run this call before that release.
                return True
            if await self._driver.proxy(lease.engine, lease.has_remaining_hold()):
                raise library.not_owned(self._lock, action)

        if await self.owned():
            raise unsupported.copied_token(self._lock, action).error
        raise library.not_owned(self._lock, action)


async def _move_end(lease: TimedLease, seconds: float, is_from_now: bool, ignores_empty: bool) -> bool:
    """Sets a lease's end to `seconds` after now or after its current end. Returns whether it is held."""
    if not is_from_now and not await lease.check():
        return False

    now = clock.now()
    end = (now if is_from_now else lease.end) + seconds
    if end <= now and ignores_empty:
        return await lease.check()
    return await lease.set_end(end)


@functools.lru_cache(maxsize=1)
def _label_process(pid: int) -> str:
    """Returns the start of an owner label."""
    return default_owner(pid).encode()[:_MAX_PROCESS_LABEL_BYTES].decode(errors="ignore")


def _truncate(seconds: float) -> float:
    """Rounds towards zero to whole milliseconds, as redis-py does."""
    return int(seconds * 1000) / 1000
