"""A lease that ends at a time that its holder sets, as a Redis key does."""

import logging
import math
import os
from collections.abc import Awaitable

from .. import clock
from ..background import Task
from ..base import BaseClient
from ..callbacks import report_renewal_error
from ..coroutines import Wait
from ..engine import Engine
from ..errors import Contended, Error, NotAllowed
from ..interrupts import reraise_interrupt
from ..manager import call_timeout
from ..messages import CHECK, FIELD_ERRORS, parse_expiry
from ..proxy import CALL_TIMEOUT, Proxy
from ..state import LeaseState
from .timed_acquisition import TimedAcquisition

#: The reason for which a proxy records a Revoke request as the holder's own release.
RELEASED_WITH_TOKEN = "released with the lock's token"

# Shortest TTL in seconds. A shorter lease could expire before its grant arrives.
_MIN_TTL = 0.1

# A grant is stale once it has lost this share of its timeout, plus this many seconds.
_STALE_SHARE = 0.1
_STALE_MARGIN = 0.1

# Longest TTL in seconds of a renewal. A proxy shortens it to its own maximum.
_MAX_RENEWAL_TTL = 86_400.0

# Clock drift takes less than this share of a TTL, so a larger cut shows that the proxy capped it.
_MAX_DRIFT_SHARE = 0.1

# Seconds between two rounds of background renewals that fail.
_RETRY_INTERVAL = 0.25

_log = logging.getLogger("redlockd")


class TimedLease:
    """One grant of a lock. It outlives its client and its process, and works in a forked child.

    A renewal never shortens a lease, and extends it by at most the proxy's maximum TTL. While the
    stored expiry therefore differs from the wanted end, a background task renews or releases it.
    """

    def __init__(self, client: BaseClient, name: str) -> None:
        """Creates a lease without a grant, so that `abandon` can undo any part of the acquire."""
        self._client = client
        self._engine = client._ensure_engine()
        self.name = name
        self._lock_id = ""
        self._proxy_index = 0
        self._owner = ""
        self._timeout = 0.0
        self._is_hold = False
        self._fresh_until = 0.0
        self.fencing_token: int | None = None
        #: The time at which the lock should end. Infinite without a timeout.
        self.end = 0.0
        #: The time until which the nodes store the lock.
        self._stored_until = 0.0
        #: A TTL in seconds that the proxy is known to grant in full.
        self._known_ttl = 0.0
        #: Whether the holder has tried to release the lease.
        self.is_released = False
        self._task: Task[None] | None = None

    @property
    def engine(self) -> Engine:
        """The engine for calls about this lease. A closed one still works, also in an exit hook."""
        if self._engine.pid != os.getpid():
            self._task = None  # It runs in the parent.
            self._engine = self._client._ensure_engine()
        return self._engine

    @property
    def _proxy(self) -> Proxy:
        proxies = self.engine.manager.proxies
        return proxies[self._proxy_index % len(proxies)]  # A forked child may have other addresses.

    @property
    def _is_shortened(self) -> bool:
        return self.end < self._stored_until

    @property
    def _has_ended(self) -> bool:
        return self.is_released or (self._is_shortened and clock.now() >= self.end)

    @property
    def is_fresh(self) -> bool:
        """Whether the grant still has nearly all of its timeout."""
        return clock.now() < self._fresh_until

    @property
    def has_time_left(self) -> bool:
        """Whether the lease has neither been released nor reached its stored expiry."""
        return not self._has_ended and clock.now() < self._stored_until

    async def acquire(self, owner: str, timeout: float, wait: float, best_effort_token: bool) -> bool:
        """Acquires the lock for `timeout` seconds. Returns false if it stays held for `wait` seconds."""
        timeout = max(timeout, _MIN_TTL)
        self._timeout = timeout
        self._owner = owner
        acquisition = TimedAcquisition(self._engine.manager, self.name, owner, timeout, wait, best_effort_token)

        def on_grant(state: LeaseState) -> None:
            granted_at = acquisition.granted_at(state)
            self.end = granted_at + timeout
            self._is_hold = acquisition.is_hold
            self._stored_until = self.end if timeout < math.inf else state.end
            self._known_ttl = state.ttl if acquisition.has_requested_ttl else state.end - granted_at

            # A lock without a timeout that got the proxy's default TTL is stale from the start.
            expiry = self.end if self._is_hold else state.end
            self._fresh_until = expiry - max(state.ttl * (1 - _STALE_SHARE) - _STALE_MARGIN, 0.0)

            self.fencing_token = state.token
            self._proxy_index = state.proxy
            self._lock_id = state.lock_id

            # `abandon` sets its flag before it reads the lock ID, so one side releases the lease.
            if self.is_released:
                self.abandon()
            self._reschedule()

        try:
            await acquisition.run(on_grant)
        except Contended:
            return False
        return True

    async def refresh(self) -> bool:
        """Restarts the timeout of a stale grant. Returns false if the lease is no longer held."""
        return await self.set_end(clock.now() + self._timeout)

    async def check(self) -> bool:
        """Returns whether the lease is held. Also learns of an extension by a forked process."""

        async def attempt(proxy: Proxy) -> float | None:
            sent, response = await proxy.call(CHECK, {"lockId": self._lock_id}, CALL_TIMEOUT)
            try:
                return None if "notHeld" in response else parse_expiry(response["held"], sent)
            except FIELD_ERRORS as error:
                reraise_interrupt(error)
                raise proxy.invalid_response() from None

        if self._has_ended:
            return False
        manager = self.engine.manager
        expiry = await manager.retry(attempt, clock.now() + manager.retry_timeout, self._proxy)
        if expiry is None:
            return False

        if expiry > self._stored_until and not self._is_shortened:
            self.end = max(self.end, expiry)
            self._stored_until = expiry
        return True

    async def set_end(self, end: float) -> bool:
        """Extends or shortens the lease. Returns false if it is no longer held."""
        if self._has_ended:
            return False
        if end <= clock.now():
            self.end = end
            self._stored_until = end
            return await self._send_release()

        try:
            # Until the result is known, the holder may rely on either end.
            self.end = max(self.end, end)
            is_held = await self._renew(end)
            self.end = end if is_held else self._stored_until
            return is_held
        finally:
            self._reschedule()

    async def release(self) -> bool:
        """Releases the lease, and returns whether it was held. After an error, call `abandon`."""
        has_ended = self._has_ended
        self.is_released = True
        self._reschedule()
        return await self._send_release() and not has_ended

    def _send_release(self) -> Awaitable[bool]:
        manager = self.engine.manager
        deadline = clock.now() + manager.retry_timeout
        return manager.release(
            self.name, self._lock_id, self._proxy, math.inf, 0.0, deadline, self._delete_remaining_hold
        )

    async def has_remaining_hold(self) -> bool:
        """Returns whether a quarantine has ended the lease, while its long hold still excludes others."""
        return self.has_time_left and await self._find_remaining_hold() is not None

    async def _find_remaining_hold(self) -> str | None:
        if not self._is_hold:
            return None
        try:
            held = await self.engine.manager.holder(self.name)
        except NotAllowed:
            return None
        # A later lease can have the same label, because an application may reuse its token.
        if held is None or held.get("owner") != self._owner or not held.get("released"):
            return None
        return str(held.get("lease"))

    async def _delete_remaining_hold(self) -> bool:
        lease_id = await self._find_remaining_hold()
        if lease_id is None:
            return False
        try:
            return await self.engine.manager.delete_lease(self.name, lease_id, RELEASED_WITH_TOKEN)
        except NotAllowed as error:
            _log.warning("%s: the lock stays unavailable until its timeout: %s", self.name, error)
            return False

    def abandon(self) -> None:
        """Releases the lease in the background, at any stage of its acquire or release."""
        self.is_released = True
        self._reschedule()
        if self._lock_id:
            self._release_in_background()

    def _release_in_background(self) -> None:
        self.engine.manager.release_in_background(
            object(), self.name, self._lock_id, self._proxy, self._stored_until, 0.0, self._delete_remaining_hold
        )

    async def _renew(self, end: float) -> bool:
        """Moves the stored expiry as close to `end` as the proxy allows. Returns false after a loss."""
        manager = self.engine.manager

        async def attempt(proxy: Proxy) -> bool:
            now = clock.now()
            ttl = min(max(end - now, _MIN_TTL), _MAX_RENEWAL_TTL)
            timeout = call_timeout(self._stored_until, now) if now < self._stored_until else CALL_TIMEOUT
            renewal = await manager.send_renewal(proxy, self._lock_id, ttl, timeout)
            if renewal.loss_reason:
                return False

            self._proxy_index = manager.proxies.index(proxy)
            validity = renewal.end - renewal.sent
            if end - now <= max(self._known_ttl, _MIN_TTL) and validity >= ttl * (1 - _MAX_DRIFT_SHARE):
                self._stored_until = max(self._stored_until, end)
            else:
                self._known_ttl = validity
                self._stored_until = max(self._stored_until, renewal.end)
            return True

        return await manager.retry(attempt, clock.now() + manager.retry_timeout, self._proxy)

    @property
    def _needs_maintenance(self) -> bool:
        return not self.is_released and self.end != self._stored_until

    def _reschedule(self) -> None:
        if self._task is None and not self._needs_maintenance:
            return

        scheduler = self.engine.scheduler
        task, self._task = self._task, None
        if task is not None:
            scheduler.cancel(task)
        if self._needs_maintenance:
            self._task = scheduler.spawn(self._maintain())

    async def _maintain(self) -> None:
        """Renews the lease until its end is stored, or releases a shortened lease at its end."""
        while self._needs_maintenance:
            due = self.end if self._is_shortened else self._stored_until - self._known_ttl * 2 / 3
            if clock.now() < due:
                await Wait(due)
            elif self._is_shortened:
                self._release_in_background()
                return
            elif not await self._renew_in_background():
                return

    async def _renew_in_background(self) -> bool:
        """Sends one round of renewals. Returns false if the lease has ended."""
        try:
            return await self._renew(self.end)
        except Error as error:
            report_renewal_error(self._client._on_renewal_error, self.name, error)
            await Wait(clock.now() + _RETRY_INTERVAL)
            return clock.now() < self._stored_until
