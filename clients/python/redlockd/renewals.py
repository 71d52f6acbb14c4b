"""Renews held leases on a shared tick, in batches where possible.

A batch that renews nothing is repeated once at the next proxy. All other retries are single calls.
"""

import logging
from collections.abc import Callable

from . import clock
from .background import Task
from .batch import send_batch, split_batches
from .callbacks import OnRenewalError, report_renewal_error
from .coroutines import Wait
from .errors import Error
from .failover import Failover
from .manager import LeaseManager, call_timeout
from .messages import RENEW_BATCH
from .proxy import BatchRejected, Proxy
from .renewal_queue import RenewalQueue
from .state import LeaseState

_log = logging.getLogger("redlockd")


class Renewals:
    """The renewal work of one engine. Only `add` and `remove` may be called from other threads.

    A held lease is in exactly one place: among the new leases, in the queue, in a batch that is in
    flight, or in a task of its own. A lease has a task only for single calls and after its loss.
    """

    def __init__(
        self,
        manager: LeaseManager,
        leases: dict[LeaseState, float],
        on_renewal_error: OnRenewalError | None,
        on_expiry: Callable[[LeaseState], object],
    ) -> None:
        self._manager = manager
        self._scheduler = manager.scheduler
        self._leases = leases
        self._on_renewal_error = on_renewal_error
        #: The function that ends a lost lease that its holder has not released in time.
        self._on_expiry = on_expiry
        self._new_leases: dict[LeaseState, None] = {}
        self._queue = RenewalQueue(leases)
        self._tasks: dict[LeaseState, Task[None]] = {}

    def add(self, state: LeaseState) -> None:
        """Starts to renew a lease at the next tick. The lease must already be in `leases`."""
        self._new_leases[state] = None

    def remove(self, state: LeaseState) -> None:
        """Drops the references to a lease that has been removed from `leases`."""
        self._new_leases.pop(state, None)
        self._queue.remove(state)
        if task := self._tasks.get(state):
            self._scheduler.end_sleep(task)

    def signal_losses(self) -> None:
        """Fires the loss signal of each lease that the renewal process has found to be lost."""
        now = clock.now()
        for state in list(self._leases):
            if state.has_ended(now):
                state.detect_loss()

    def tick(self) -> float:
        """Starts the renewals and loss signals that are due. Returns when the next one is due."""
        for state in list(self._new_leases):
            self._new_leases.pop(state, None)
            self._queue.add(state)
        now = clock.now()
        if (due := self._queue.next_due_time()) > now:
            return due
        proxies = self._manager.proxies
        first_choices = [Failover(proxies, proxy).next() for proxy in proxies]
        groups: dict[Proxy, list[LeaseState]] = {proxy: [] for proxy in proxies if proxy.accepts(RENEW_BATCH)}
        for state in self._queue.take_due(now):
            proxy = first_choices[state.proxy]
            if proxy in groups and not _is_ending(state, now):
                groups[proxy].append(state)
            else:
                self._start_single(state, proxy)
        for proxy, states in groups.items():
            for batch in split_batches(states):
                if len(batch) == 1:
                    self._start_single(batch[0], proxy)
                else:
                    self._scheduler.spawn(self._renew_batch(proxy, batch))
        return self._queue.next_due_time()

    async def _renew_batch(self, proxy: Proxy, states: list[LeaseState]) -> None:
        """Renews several leases together. Each that is not renewed continues in its own task."""
        unfinished = await self._attempt_batch(proxy, states)
        failover, now = Failover(self._manager.proxies, proxy), clock.now()
        repeated = {state: error for state, error in unfinished.items() if error and not _is_ending(state, now)}
        should_repeat = len(unfinished) == len(states) and len(repeated) > 1
        next_proxy = proxy
        if should_repeat:
            failover.record_failure(proxy, next(iter(repeated.values())))
            next_proxy = failover.next()
            should_repeat = next_proxy is not proxy and next_proxy.accepts(RENEW_BATCH)
        for state, failure in unfinished.items():
            if should_repeat and state in repeated:
                self._report_failure(state, repeated[state])
            else:
                self._start_single(state, proxy, failure)
        if should_repeat:
            # Single calls would open many connections, whose TLS handshakes can outlast a lease.
            for state, failure in (await self._attempt_batch(next_proxy, list(repeated))).items():
                self._start_single(state, next_proxy, failure, failover.copy())

    async def _attempt_batch(self, proxy: Proxy, states: list[LeaseState]) -> dict[LeaseState, Error | None]:
        """Sends one batch and queues the leases that it renews. Returns the rest with their errors.

        The error is `None` if the lease is lost or the attempt does not count as a failure.
        """
        unfinished: dict[LeaseState, Error | None] = dict.fromkeys(states)
        try:
            now = clock.now()
            results = await send_batch(proxy, states, min(_attempt_timeout(state, now) for state in states))
            index, now = self._manager.proxies.index(proxy), clock.now()
            for state, result in zip(states, results, strict=True):
                if isinstance(result, Error):
                    unfinished[state] = result
                elif result.loss_reason:
                    state.record_loss(result.end, result.loss_reason)
                else:
                    state.extend(index, result.sent, result.end, now)
                    self._queue.add(state)
                    del unfinished[state]
        except BatchRejected:
            pass
        except Error as error:
            unfinished = dict.fromkeys(states, error.with_traceback(None))
        except Exception:
            _log.exception("failed to renew a batch of leases; renewing them one by one")
        return unfinished

    def _report_failure(self, state: LeaseState, failure: Error) -> None:
        state.last_error = str(failure)
        if state in self._leases:
            report_renewal_error(self._on_renewal_error, state.name, failure)

    def _start_single(
        self, state: LeaseState, proxy: Proxy, failure: Error | None = None, failover: Failover | None = None
    ) -> None:
        failover = failover or Failover(self._manager.proxies, proxy)
        self._tasks[state] = self._scheduler.spawn(self._maintain(state, proxy, failure, failover))

    async def _maintain(self, state: LeaseState, proxy: Proxy, failure: Error | None, failover: Failover) -> None:
        """Renews a lease and queues it again. If the lease is lost, ends it when its lock ends."""
        try:
            await self._renew(state, proxy, failure, failover)
        except Exception:
            state.mark_lost("its renewal failed unexpectedly")
            _log.exception("%s: failed to renew the lease", state.name)
        if state.loss is None:
            self._queue.add(state)
        else:
            # The holder may still release a lost lease. Its result decides about a long hold.
            while state in self._leases and clock.now() < (end := min(state.stored_until, state.max_hold_until)):
                await Wait(end)
            if state in self._leases:
                self._on_expiry(state)
        del self._tasks[state]

    async def _renew(self, state: LeaseState, proxy: Proxy, failure: Error | None, failover: Failover) -> None:
        """Sends single renewals until one succeeds or the lease ends.

        `failure` is the error of an attempt that a batch has already made at `proxy`. `failover`
        has counted the failures before that attempt.
        """
        renewed = state.renewed
        while True:
            if failure is not None:
                self._report_failure(state, failure)
                delay = min(failover.record_failure(proxy, failure), max((state.lost_at - clock.now()) / 4, 0.005))
                state.last_error = failover.describe_errors()
                await Wait(min(clock.now() + delay, state.lost_at))
                proxy = failover.next()
            # A downgrade or the renewal process may have renewed the lease meanwhile.
            if state not in self._leases or state.loss or state.renewed != renewed:
                return
            try:
                await self._manager.renew_at(proxy, state, _attempt_timeout(state, clock.now()))
                return
            except Error as error:
                failure = error.with_traceback(None)


def _is_ending(state: LeaseState, now: float) -> bool:
    """Returns whether a lease has ended, or ends so soon that it would cut a batch's timeout."""
    return state.has_ended(now + call_timeout(state.expiry_signal_at, now))


def _attempt_timeout(state: LeaseState, now: float) -> float:
    """Returns the timeout of one renewal attempt, which ends in time for the loss signal."""
    return min(call_timeout(state.expiry_signal_at, now), state.lost_at - now)
