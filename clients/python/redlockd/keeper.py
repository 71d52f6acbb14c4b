"""Takes locks, renews leases and gives them back. All of this runs in one thread, on a loop that is nobody else's."""

from __future__ import annotations

import asyncio
import base64
import functools
import random
import secrets
from collections.abc import Coroutine, Sequence
from typing import Any, Callable

from . import clock
from .errors import Contended, Error, Lost, Unavailable, visible
from .proxy import PATIENCE, Message, Proxy, duration, seconds
from .renewer import Renewer
from .servers import Address, Credentials
from .state import NOT_HELD, REVOKED, State
from .wish import Wish

_SERVICE = "redlock.v1.LockService/"

# While proxies or nodes are away, a lock is asked for again for so long after the wait, and a release is waited for.
GRACE = 10.0

UNPROVEN = "no proxy has confirmed the release so far; the lock is free when its TTL is over"

# So many callers stand in line at a time, each with a connection of its own. Further ones ask now and then.
_LINES = 256


class Turns:
    """Which proxy is asked next in one matter, and when."""

    def __init__(self, proxies: Sequence[Proxy], first: Proxy | None = None) -> None:
        self._failures = dict.fromkeys(proxies, 0)
        self._first = first

    def next(self) -> Proxy:
        """The one that failed least often; of several the one to begin with, unless it was silent a moment ago."""
        return min(
            self._failures, key=lambda proxy: (self._failures[proxy], proxy.is_avoided, proxy is not self._first)
        )

    def failed(self, proxy: Proxy, error: Error) -> float:
        """How long to wait before the next one is asked: not at all until each had its turn."""
        self._failures[proxy] += 1
        rounds = min(self._failures.values())
        hint = error.retry_after if isinstance(error, Unavailable) else None
        return max(pause(rounds), min(hint or 0.0, 1.0)) if rounds else 0.0


def pause(tries: int) -> float:
    """Longer each time, up to a second, and never the same for all who wait."""
    return float(min(0.05 * 2 ** min(tries - 1, 10), 1.0) * random.uniform(0.5, 1.0))


class Keeper:
    """The leases of one client, and its proxies."""

    def __init__(self, addresses: list[Address], credentials: Credentials, renewer: Renewer | None) -> None:
        self.proxies = [Proxy(address, credentials) for address in addresses]
        self._renewer = renewer
        #: What is held, and who renews it.
        self.leases: dict[State, asyncio.Task[None]] = {}
        self._chores: set[asyncio.Task[Any]] = set()
        self._in_line = 0

    # Taking

    async def take(self, wish: Wish) -> State:
        """Takes a lock. A cancellation leaves none behind."""
        request_id = base64.b64encode(secrets.token_bytes(16)).decode()
        wait_ends = clock.now() + wish.wait
        turns = Turns(self.proxies)
        attempt = contended = 0
        while True:
            attempt += 1
            proxy = turns.next()
            wait = max(wait_ends - clock.now(), 0.0)
            try:
                outcome = await self._ask(proxy, wish, wish.message(request_id, attempt, self._room(wait)))
                if isinstance(outcome, State):
                    return outcome
                if clock.now() >= wait_ends:
                    raise outcome
                contended += 1
                rest = min(pause(contended), wait_ends - clock.now())
            except Unavailable as error:
                rest = turns.failed(proxy, error)
                if clock.now() + rest >= wait_ends + GRACE:
                    raise
            await asyncio.sleep(rest)

    def _room(self, wait: float) -> float:
        """How long a request may wait: not at all if too many do."""
        return wait if self._in_line < _LINES else 0.0

    async def _ask(self, proxy: Proxy, wish: Wish, message: Message) -> State | Contended:
        wait = seconds(message.get("wait"))
        lane = asyncio.Semaphore() if wait else proxy.asks
        stray = functools.partial(self._give_back_stray, proxy)
        self._in_line += bool(wait)
        try:
            sent, answer = await proxy.call(lane, _SERVICE + "Acquire", message, wait + PATIENCE, stray)
        finally:
            self._in_line -= bool(wait)
        try:
            if "contended" in answer:
                other = answer["contended"]
                name = str(other.get("name") or wish.name)
                return Contended(name, visible(str(other.get("owner", ""))), seconds(other.get("retryAfter")))
            state = _granted(answer["granted"], wish, sent, self.proxies.index(proxy))
        except (KeyError, TypeError, ValueError, AttributeError):
            stray(answer)
            raise Unavailable(f"{proxy}: an answer that makes no sense") from None
        if state.loss:
            stray(answer)
            raise Unavailable(f"{proxy}: a grant that came too late to be of use")
        return state

    def _give_back_stray(self, proxy: Proxy, answer: Message) -> None:
        """Gives back what was granted to nobody."""
        granted = answer.get("granted")
        lock_id = granted.get("lockId") if isinstance(granted, dict) else None
        if isinstance(lock_id, str):
            self.chore(self._release(lock_id, proxy, clock.now() + GRACE, 0.0))

    # Holding

    def hold(self, state: State) -> None:
        """Renews a lease from now on, and tells when it is lost."""
        # Where another process renews, this one stands in for it when it is late.
        after = state.ttl / 2 if self._renewer and self._renewer.hold(state) else state.ttl / 3
        self.leases[state] = asyncio.create_task(self._renew(state, after))
        self.look(state)

    def look(self, state: State) -> None:
        """Tells if a lease is lost, or else comes back when it may be."""
        if state not in self.leases:
            return
        loss = state.loss
        if loss is None:
            asyncio.get_running_loop().call_at(state.lost_at, self.look, state)
        elif state.on_lost is not None:
            tell, state.on_lost = state.on_lost, None
            tell(loss)

    def look_around(self) -> None:
        """Tells of what another process has heard."""
        for state in [state for state in self.leases if state.loss]:
            self.look(state)

    def let_go(self, state: State) -> None:
        """Renews a lease no more, and does nothing else about it."""
        self.leases.pop(state).cancel()

    async def _renew(self, state: State, after: float) -> None:
        turns = Turns(self.proxies, self.proxies[state.proxy])
        while state.loss is None:
            early = state.renewed + after - clock.now()
            if early > 0:
                await asyncio.sleep(early)
                continue
            proxy = turns.next()
            left = state.lost_at - clock.now()
            try:
                # A silent proxy leaves time for others.
                await self._renew_at(proxy, state, min(PATIENCE, max(left / 3, 0.05)))
                turns = Turns(self.proxies, proxy)
            except Error as error:
                state.trouble = str(error)
                await asyncio.sleep(min(turns.failed(proxy, error), left / 4))

    async def _renew_at(self, proxy: Proxy, state: State, limit: float) -> None:
        message = {"lockId": state.lock_id, "ttl": duration(state.ttl)}
        sent, answer = await proxy.call(proxy.upkeep, _SERVICE + "Renew", message, limit)
        try:
            word = answer["renewed" if "renewed" in answer else "lost"]
            end = sent + seconds(word.get("servedFor")) + seconds(word.get("validity"))
        except (KeyError, TypeError, ValueError, AttributeError):
            raise Unavailable(f"{proxy}: an answer that makes no sense") from None
        if "renewed" in answer:
            state.prolong(self.proxies.index(proxy), sent, end)
        else:
            state.refuse(end, REVOKED if word.get("revoked") else NOT_HELD)
            self.look(state)

    # Giving back

    async def give_back(self, state: State, failed: bool) -> Lost | None:
        """Gives a lease back, once. Says how it was lost, if it was."""
        renewal = self.leases.pop(state, None)
        if renewal is None:
            return None
        renewal.cancel()
        if self._renewer:
            self._renewer.drop(state)
        loss = state.loss
        state.lose("it was given back")
        if clock.now() >= state.end:
            return loss
        try:
            proxy, keeps_until = self.proxies[state.proxy], 0.0 if failed else state.keeps_until
            if not await self._release(state.lock_id, proxy, state.end, keeps_until) and loss is None:
                loss = Lost(state.name, "the nodes did not hold it any more when it was given back")
        except Error:
            if loss is None:
                raise
        return loss

    async def _release(self, lock_id: str, first: Proxy, ends: float, keeps_until: float) -> bool:
        """Whether it was held until now."""
        turns = Turns(self.proxies, first)
        in_doubt = False
        while True:
            message = {"lockId": lock_id}
            if keeps_until > clock.now():
                message["keepFor"] = duration(keeps_until - clock.now())
            proxy = turns.next()
            try:
                # A silent proxy leaves time for others.
                limit = min(PATIENCE, max((ends - clock.now()) / 3, 0.05))
                _, answer = await proxy.call(proxy.upkeep, _SERVICE + "Release", message, limit)
                # An earlier try may have been carried out though its answer was lost.
                return in_doubt or answer.get("outcome") == "RELEASE_OUTCOME_RELEASED"
            except Unavailable as error:
                in_doubt = True
                rest = turns.failed(proxy, error)
                if clock.now() + rest >= ends:
                    raise
                await asyncio.sleep(rest)

    def chore(self, work: Coroutine[Any, Any, object]) -> None:
        """Does something that nobody waits for."""

        def end(task: asyncio.Task[Any]) -> None:
            self._chores.discard(task)
            if not task.cancelled():
                task.exception()  # Nobody wants to know: what could not be given back ends with its TTL.

        task = asyncio.create_task(work)
        self._chores.add(task)
        task.add_done_callback(end)

    async def end(self, left_alone: Callable[[State], bool]) -> None:
        """Gives all leases back but those left alone, and waits for what is under way, though not for long."""
        for state, renewal in list(self.leases.items()):
            if left_alone(state):
                renewal.cancel()
            else:
                self.chore(self.give_back(state, False))
        ends = clock.now() + GRACE / 2
        # Some begin others: a lease that arrives now has to be released.
        while (rest := asyncio.all_tasks() - {asyncio.current_task()}) and clock.now() < ends:
            await asyncio.wait(rest, timeout=ends - clock.now())
        for task in rest:
            task.cancel()
        for proxy in self.proxies:
            proxy.close()
        if self._renewer:
            self._renewer.close()
        await asyncio.sleep(0)

    # Asking

    async def leader(self, name: str) -> str | None:
        """Who holds a lock."""
        turns = Turns(self.proxies)
        ends = clock.now() + GRACE
        while True:
            proxy = turns.next()
            try:
                _, answer = await proxy.call(proxy.asks, _SERVICE + "Get", {"name": name}, PATIENCE)
                held = answer.get("held")
                return visible(str(held.get("owner", ""))) if isinstance(held, dict) else None
            except Unavailable as error:
                rest = turns.failed(proxy, error)
                if clock.now() + rest >= ends:
                    raise
                await asyncio.sleep(rest)


def _granted(granted: Message, wish: Wish, sent: float, proxy: int) -> State:
    token, slot, lock_id = int(granted["fencingToken"]), int(granted.get("slot", 0)), granted["lockId"]
    end = sent + seconds(granted.get("servedFor")) + seconds(granted.get("validity"))
    if not isinstance(lock_id, str):
        raise TypeError("no lock id")
    state = State(wish, [end, sent, proxy, 0.0])
    state.token, state.slot, state.lock_id = token, slot, lock_id
    return state
