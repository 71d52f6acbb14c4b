"""The calls that renew, release and look up leases, with retries and failover between proxies.

These coroutines run on the caller's thread or on the background thread. See `coroutines`.
"""

from collections.abc import Awaitable, Callable

from . import clock
from .background import Scheduler
from .call_batch import CallBatcher
from .coroutines import Wait
from .errors import Error, Invalid, Lost, Unavailable, sanitize
from .failover import Failover
from .interrupts import reraise_interrupt
from .messages import (
    CHECK,
    FIELD_ERRORS,
    GET,
    RELEASE,
    RENEW,
    REVOKE,
    Message,
    Renewal,
    format_duration,
    parse_renewal,
    parse_token,
)
from .options import LockRequest
from .proxy import CALL_TIMEOUT, Proxy
from .state import LeaseState

#: Another way to free a lock whose lease a release has not found. Returns whether it freed it.
ReleaseFallback = Callable[[], Awaitable[bool]]

#: Seconds for which a call is retried while proxies or nodes are unavailable. For an acquire, this
#: time starts when its wait ends.
RETRY_TIMEOUT = 10.0

# Seconds that suffice to pass over proxies that refuse connections.
_FAILOVER_TIMEOUT = 0.1

# A public lease ID that no lease has.
_NO_LEASE = "0" * 16


def call_timeout(deadline: float, now: float) -> float:
    """Returns a timeout with which a hung proxy leaves time to try the others before `deadline`."""
    return min(CALL_TIMEOUT, max((deadline - now) / 3, 0.05))


class LeaseManager:
    """The proxies of one client, and its calls that are in flight."""

    def __init__(self, proxies: list[Proxy], scheduler: Scheduler) -> None:
        self.proxies = proxies
        self.scheduler = scheduler
        self.batcher = CallBatcher(scheduler)
        self.retry_timeout = RETRY_TIMEOUT
        #: Whether the client is closing, in which case cleanup requests are sent without delay.
        self.is_closing = False
        #: One entry for each acquire that waits at a proxy.
        self.waiters: set[object] = set()
        #: One entry for each acquire that is running or has an abandon request pending.
        self.acquires: set[object] = set()
        #: One entry for each release that is not yet confirmed.
        self.releases: set[object] = set()

    async def retry[T](
        self, attempt: Callable[[Proxy], Awaitable[T]], deadline: float, first: Proxy | None = None
    ) -> T:
        """Repeats `attempt` at one proxy after another while it raises `Unavailable`."""
        failover = Failover(self.proxies, first)
        while True:
            proxy = failover.next()
            try:
                return await attempt(proxy)
            except Unavailable as error:
                retry_at = clock.now() + failover.record_failure(proxy, error)
                if retry_at >= deadline:
                    raise Unavailable(failover.describe_errors(), error.retry_after) from None
            await Wait(retry_at)

    async def renew_at(self, proxy: Proxy, state: LeaseState, timeout: float, downgrade: bool = False) -> None:
        """Sends one renewal and records its result in `state`."""
        sent, end, reason = await self.send_renewal(proxy, state.lock_id, state.ttl, timeout, downgrade)
        if reason:
            state.record_loss(end, reason)
        else:
            state.extend(self.proxies.index(proxy), sent, end)

    async def send_renewal(
        self, proxy: Proxy, lock_id: str, ttl: float, timeout: float, downgrade: bool = False
    ) -> Renewal:
        """Sends one renewal and returns its result."""
        message: Message = {"lockId": lock_id, "ttl": format_duration(ttl)}
        if downgrade:
            message["downgrade"] = True
        sent, response = await proxy.call(RENEW, message, timeout)
        try:
            return parse_renewal(response, sent)
        except FIELD_ERRORS as error:
            reraise_interrupt(error)
            raise proxy.invalid_response() from None

    async def downgrade(self, state: LeaseState) -> None:
        """Converts an exclusive lease to a shared one."""
        deadline = min(clock.now() + self.retry_timeout, state.lost_at)
        try:
            await self.retry(
                lambda proxy: self.renew_at(proxy, state, call_timeout(deadline, clock.now()), downgrade=True),
                deadline,
                self.proxies[state.proxy],
            )
        except Error:
            state.raise_if_lost()
            raise
        state.raise_if_lost()

    async def attach(self, lock_id: str, request: LockRequest) -> LeaseState:
        """Looks up and renews a lease that another process has detached."""

        async def attempt(proxy: Proxy) -> LeaseState:
            _, response = await proxy.call(CHECK, {"lockId": lock_id}, CALL_TIMEOUT)
            if "notHeld" in response:
                raise Lost(request.name, "it expired or was released before it was attached")
            try:
                name, token = str(response["held"]["name"]), parse_token(response["held"])
            except FIELD_ERRORS as error:
                reraise_interrupt(error)
                raise proxy.invalid_response() from None
            sent, end, reason = await self.send_renewal(proxy, lock_id, request.ttl, CALL_TIMEOUT)
            state = LeaseState(request, [end, sent, self.proxies.index(proxy), reason], granted=sent)
            state.name, state.token, state.lock_id = name, token, lock_id
            state.raise_if_lost()
            return state

        return await self.retry(attempt, clock.now() + self.retry_timeout)

    async def release(
        self,
        name: str,
        lock_id: str,
        first: Proxy,
        expiry: float,
        hold_until: float,
        deadline: float | None = None,
        fallback: ReleaseFallback | None = None,
    ) -> bool:
        """Releases a lease, and returns whether it was held. Retries until `deadline` or `expiry`.

        `deadline` takes precedence. The lock stays unavailable until `hold_until`. A lease that
        expires during the release counts as held, so the caller must check for an earlier loss.
        """
        until, may_have_released = expiry if deadline is None else deadline, False

        async def attempt(proxy: Proxy) -> bool:
            nonlocal may_have_released
            message, now = {"lockId": lock_id}, clock.now()
            if (keep_for := hold_until - now) > 0:
                message["keepFor"] = format_duration(keep_for)
            timeout, reply = call_timeout(max(expiry, until), now), None
            try:
                if self.batcher.can_batch(proxy):
                    reply = await self.batcher.call(proxy, RELEASE, name, message, timeout)
                _, response = reply or await proxy.call(RELEASE, message, timeout)
            except Unavailable as error:
                may_have_released |= error._is_in_doubt
                raise
            if response.get("outcome") == "RELEASE_OUTCOME_RELEASED" or (fallback and await fallback()):
                return True
            # The lease may have expired during the release, after the work had finished.
            return may_have_released or clock.now() >= expiry

        return await self.retry(attempt, until, first)

    def release_in_background(
        self,
        key: object,
        name: str,
        lock_id: str,
        first: Proxy,
        expiry: float,
        hold_until: float,
        fallback: ReleaseFallback | None = None,
    ) -> None:
        """Runs `release` on the background thread. `key` stays in `releases` until that ends."""

        async def finish() -> None:
            try:
                await self.release(name, lock_id, first, expiry, hold_until, fallback=fallback)
            finally:
                self.releases.discard(key)

        self.releases.add(key)
        self.scheduler.spawn(finish())

    def release_unwanted(self, proxy: Proxy, name: str, response: Message) -> None:
        """Releases, in the background, the lease in a response that no caller will receive."""
        granted = response.get("granted")
        lock_id = granted.get("lockId") if isinstance(granted, dict) else None
        if isinstance(lock_id, str):
            self.release_in_background(object(), name, lock_id, proxy, clock.now() + RETRY_TIMEOUT, 0.0)

    async def leader(self, name: str) -> str | None:
        """Returns the owner label of the lock's holder, or `None` if the lock is free."""
        held = await self.holder(name)
        return None if held is None else sanitize(str(held.get("owner", "")))

    async def holder(self, name: str, should_retry: bool = True) -> Message | None:
        """Returns the description of the lock's holder, or `None` if the lock is free."""
        deadline = clock.now() + (self.retry_timeout if should_retry else min(self.retry_timeout, _FAILOVER_TIMEOUT))
        _, response = await self.retry(lambda proxy: proxy.call(GET, {"name": name}, CALL_TIMEOUT), deadline)
        held = response.get("held")
        return held if isinstance(held, dict) else None

    async def force_release(self, name: str, reason: str) -> bool:
        """Deletes whichever leases hold a lock, and returns whether there was one.

        Any request can arrive late, so only one that names its lease may free the lock.
        """
        await self._delete_guards(name, reason)
        leases = await self._revoke_holders(name, reason)
        for lease in leases:
            await self.delete_lease(name, lease, reason)
        return bool(leases)

    async def _delete_guards(self, name: str, reason: str) -> None:
        """Deletes the guards of a long hold. Raises `NotAllowed` if the client may not free the lock."""
        try:
            await self._revoke_once({"name": name, "reason": reason, "now": True, "ifLease": _NO_LEASE})
        except Invalid:
            pass  # A lease holds the lock, or the next request reports the same invalid field.
        except Unavailable as error:
            # The guards may have hidden the holder, in which case the proxy reports no quorum.
            if not error._is_response:
                raise

    async def _revoke_holders(self, name: str, reason: str) -> list[str]:
        """Revokes the leases on a lock without freeing it, and returns their public IDs."""
        proxy, response = await self._revoke_once({"name": name, "reason": reason})
        if "free" in response:
            return []
        try:
            return [str(holder["lease"]) for holder in (*response.get("others", ()), response["ending"])]
        except FIELD_ERRORS as error:
            reraise_interrupt(error)
            raise proxy.invalid_response() from None

    async def _revoke_once(self, message: Message) -> tuple[Proxy, Message]:
        """Retries a Revoke request only while it cannot have run, because a copy could hit the next holder."""

        async def attempt(proxy: Proxy) -> tuple[Proxy, Message] | Unavailable:
            try:
                _, response = await proxy.call(REVOKE, message, CALL_TIMEOUT)
            except Unavailable as error:
                if error._is_in_doubt:
                    return error
                raise
            return proxy, response

        outcome = await self.retry(attempt, clock.now() + self.retry_timeout)
        if isinstance(outcome, Unavailable):
            raise outcome
        return outcome

    async def delete_lease(self, name: str, lease: str, reason: str) -> bool:
        """Deletes the lease with the public ID `lease`, and returns whether it held the lock."""
        message = {"name": name, "reason": reason, "now": True, "ifLease": lease}
        may_have_deleted = False

        async def attempt(proxy: Proxy) -> bool:
            nonlocal may_have_deleted
            try:
                _, response = await proxy.call(REVOKE, message, CALL_TIMEOUT)
            except Invalid:  # Another lease holds the lock.
                return may_have_deleted
            except Unavailable as error:
                may_have_deleted |= error._is_in_doubt
                raise
            return "deleted" in response or may_have_deleted

        return await self.retry(attempt, clock.now() + self.retry_timeout)
