"""Renews the leases that one client holds in one process, and ends them at close and exit."""

import atexit
import inspect
import os
import select
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any

from . import clock
from .acquisition import Acquisition
from .background import Scheduler, Task
from .callbacks import OnRenewalError
from .coroutines import poll_until, run_blocking
from .errors import CLOSED, Error, Lost, Unavailable
from .manager import RETRY_TIMEOUT, LeaseManager
from .options import LockRequest
from .proxy import Proxy
from .renewals import Renewals
from .renewer import RenewalProcess
from .state import LeaseState

# Seconds between wake-ups of the background thread with and without leases. The first bounds how
# late timers fire after the host resumes from a suspend.
_TICK_INTERVAL, _IDLE_TICK_INTERVAL = 0.1, 1.0

# Seconds between two runs of `Engine.checks`.
_CHECK_INTERVAL = 0.25

# Seconds for which closing waits for abandon requests, and for releases.
_ABANDON_TIMEOUT, _RELEASE_TIMEOUT = 2.0, 5.0

# Seconds from the start of closing until it stops waiting for work in its `at_most_every` period.
# The exit hook must still end that period before Docker sends SIGKILL, 10 s after SIGTERM.
_WORK_TIMEOUT = 7.0

# Blocking calls move to the background thread while this many are active. With fewer, the thread
# switches cost more than batches save.
_MIN_ACTIVE_CALLS = 12


class Engine:
    """Keeps every lease until its holder releases it or has received the loss signal.

    Any thread may call the public methods. An acquire only adds its lease to a dictionary, which
    the background thread reads on its next tick, so a short-lived lease never involves that thread.
    """

    def __init__(
        self,
        create_proxies: Callable[[Scheduler], list[Proxy]],
        renewer: RenewalProcess | None = None,
        on_renewal_error: OnRenewalError | None = None,
    ) -> None:
        self.pid = os.getpid()
        self.scheduler = Scheduler(self._on_tick)
        self.manager = LeaseManager(create_proxies(self.scheduler), self.scheduler)
        #: The held leases, each with the fraction of its TTL after which this process renews it.
        self.leases: dict[LeaseState, float] = {}
        #: The leases that closing has left to their holders, whose result decides about a period.
        self._undecided: set[LeaseState] = set()
        #: The `_abandon` method of each lease whose `with` statement has not completed its exit.
        self.abandoned: dict[Callable[[], None], object] = {}
        #: Non-blocking functions that the background thread calls regularly.
        self.checks: dict[object, Callable[[], None]] = {}
        self._next_check = 0.0
        #: A weak reference to the client. Without a client, the engine closes after its last lease.
        self.client: Callable[[], object] = lambda: True
        self._renewer = renewer
        self._renewals = Renewals(self.manager, self.leases, on_renewal_error, self.release_in_background)
        #: The background calls that closing cancels.
        self._requests: set[Task[Any]] = set()
        #: The ID of each coroutine that `run` is running.
        self._blocking_calls: set[int] = set()
        self._lifecycle_lock = threading.RLock()
        self._is_started = False
        self._work_deadline = 0.0
        self._closing: Task[None] | None = None

    def start(self) -> None:
        """Starts the background thread, the renewal process and the first DNS lookups, once."""
        if not self._is_started:
            with self._lifecycle_lock:
                if not self._is_started:
                    if self._renewer:
                        self._renewer.start()
                    for proxy in self.manager.proxies:
                        proxy.resolver.prefetch()
                    self.scheduler.wake()
                    _engines.add(self)
                    self._is_started = True

    def is_closed(self) -> bool:
        """Returns whether the engine is closing, or belongs to the parent of this process."""
        return self.manager.is_closing or self.pid != os.getpid()

    # Running calls

    def run[T](self, work: Coroutine[Any, Any, T], must_finish: bool = False) -> T:
        """Runs a call and blocks until it ends. Without `must_finish`, closing the client ends it.

        The call runs on this thread, unless it can share batches with those of other threads.
        """
        calls, key, is_closed = self._blocking_calls, id(work), bool if must_finish else self.is_closed
        try:
            calls.add(key)
            if self.scheduler.is_current_thread:  # The garbage collector is running a finalizer.
                with self.manager.batcher.suspend():
                    return run_blocking(work, is_closed)
            if len(calls) >= _MIN_ACTIVE_CALLS and self._should_batch():
                return self.scheduler.run(work, is_closed)
            return run_blocking(work, is_closed)
        finally:
            calls.discard(key)

    def _should_batch(self) -> bool:
        queued = len(self.manager.waiters) - self.manager.batcher.calls_with_wait
        if len(self._blocking_calls) - queued < _MIN_ACTIVE_CALLS:
            return False
        # gevent may have patched `select` but not `threading`, whose locks then block every greenlet.
        # After the exit hook has closed the engine, the interpreter stops the background thread.
        if not inspect.isbuiltin(select.select) or self.is_closed():
            return False
        # A signal handler or a finalizer may run under a mutex that the background thread needs.
        return not (self._renewer and self._renewer.is_busy)

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Task[T]:
        """Starts a call on the background thread. Closing the client cancels it."""
        task = self.scheduler.spawn(work)
        self._requests.add(task)
        task.call_when_done(lambda: self._requests.discard(task))
        if self.is_closed():
            self.scheduler.cancel(task)
        return task

    # Starting and ending leases

    async def acquire(
        self, request: LockRequest, on_grant: Callable[[LeaseState], None], lock_id: str | None = None
    ) -> LeaseState:
        """Acquires a lock, or attaches the lease `lock_id`. `on_grant` must call `keep`."""
        if lock_id is None:
            return await Acquisition(self.manager, request).run(on_grant)
        state = await self.manager.attach(lock_id, request)
        on_grant(state)
        return state

    def keep(self, state: LeaseState) -> None:
        """Renews a lease until it is lost or `forget` is called."""
        # With a renewal process, the background thread renews only if that process is late.
        self.leases[state] = fraction = 1 / 2 if self._renewer and self._renewer.start_renewing(state) else 1 / 3
        self._renewals.add(state)
        if state.next_event(fraction) < self.scheduler.next_tick:
            self.scheduler.wake()

    def forget(self, state: LeaseState) -> bool:
        """Stops renewing a lease. Returns false if that had already begun. Idempotent."""
        if self.pid != os.getpid():
            return False
        was_kept = self.leases.pop(state, None) is not None
        if self._renewer:
            self._renewer.stop_renewing(state)
        self._renewals.remove(state)
        return was_kept

    def _end(self, state: LeaseState) -> bool:
        """Ends a lease in this process. Returns whether this call must send its release."""
        # The lease is always in one of these collections, so a call after an interrupt finds it.
        if (state in self.leases or state in self._undecided) and clock.now() < state.stored_until:
            self.manager.releases.add(state)
        state.listeners.clear()
        state.mark_lost("it was released")
        was_kept = self.forget(state) or (state in self._undecided and self.pid == os.getpid())
        self._undecided.discard(state)
        return was_kept and state in self.manager.releases

    def release(self, state: LeaseState) -> Coroutine[Any, Any, None] | None:
        """Ends a lease. Returns the coroutine that sends the release, unless none is needed.

        This method or the coroutine raises `Lost` if the lease had been lost. If either is
        interrupted, the caller must call `release_in_background`.
        """
        loss = state.loss
        if self._end(state):
            return self._confirm_release(state, loss)
        if loss:
            raise loss
        return None

    async def _confirm_release(self, state: LeaseState, loss: Lost | None) -> None:
        manager = self.manager
        first, deadline = manager.proxies[state.proxy], min(clock.now() + manager.retry_timeout, state.stored_until)
        try:
            was_held = await manager.release(
                state.name, state.lock_id, first, state.end, state.min_hold_until, deadline
            )
        except Unavailable as error:
            if deadline < state.stored_until:
                self.release_in_background(state)
            else:
                manager.releases.discard(state)
            detail = f"no proxy has confirmed the release; the lock is freed when its TTL or hold expires: {error}"
            raise loss or Unavailable(detail, error.retry_after) from None
        except Error as error:
            manager.releases.discard(state)
            raise loss or error from None
        manager.releases.discard(state)
        if loss or not was_held:
            raise loss or Lost(state.name, "the nodes no longer stored it at the time of the release")

    def release_in_background(self, state: LeaseState) -> None:
        """Starts or repeats the release of a lease, unless it is confirmed. Reports no result."""
        state.detect_loss()
        self._end(state)
        if state in self.manager.releases and self.pid == os.getpid():
            first = self.manager.proxies[state.proxy]
            self.manager.release_in_background(
                state, state.name, state.lock_id, first, state.stored_until, state.min_hold_until
            )

    def end_abandoned(self) -> None:
        """Ends the leases in `abandoned`."""
        for abandon in list(self.abandoned):
            abandon()
            self.abandoned.pop(abandon, None)

    # Renewing

    def _on_tick(self) -> float | None:
        self.end_abandoned()
        if self.checks and clock.now() >= self._next_check:
            self._next_check = clock.now() + _CHECK_INTERVAL
            for check in self.checks.copy().values():
                check()
        next_due = self._renewals.tick()
        for proxy in self.manager.proxies:
            proxy.close_idle()
            if len(self.manager.proxies) > 1 and not self.is_closed():
                proxy.probe_if_silent()
        if self._renewer:
            self._renewer.flush()
            if self._renewer.has_new_losses():
                self._renewals.signal_losses()
        if self.leases:
            return min(_TICK_INTERVAL, next_due - clock.now())
        if self.client() is None:
            self.close()
        return None if self.is_closed() else _IDLE_TICK_INTERVAL

    # Closing

    def close(self, is_exit: bool = False) -> Task[None]:
        """Signals the loss of every lease and starts to release them. Later calls do nothing.

        At exit, holders get no time to stop. The leases of running daemon threads are not released,
        because their work continues until the process ends.
        """
        with self._lifecycle_lock:
            if self._closing is None:
                self.manager.is_closing = True
                self._work_deadline = clock.now() + _WORK_TIMEOUT
                ending = [state for state in list(self.leases) if not (is_exit and _has_daemon_holder(state))]
                for state in ending:
                    state.mark_lost("the program is exiting" if is_exit else CLOSED)
                self._closing = self.scheduler.spawn(self._close(ending, is_exit))
            return self._closing

    async def _close(self, ending: list[LeaseState], is_exit: bool) -> None:
        started = clock.now()
        for task in list(self._requests):
            self.scheduler.cancel(task)
        for state in sorted(ending, key=lambda state: state.notice):
            if not is_exit:
                await poll_until(lambda state=state: state not in self.leases, started + state.notice)  # type: ignore[misc]
            if state not in self.leases:
                continue
            if not is_exit and clock.now() < state.min_hold_until:
                self._undecided.add(state)
                self.forget(state)
            else:
                self.release_in_background(state)
        await poll_until(lambda: not self.manager.acquires, started + _ABANDON_TIMEOUT)
        await poll_until(lambda: not self.manager.releases, clock.now() + _RELEASE_TIMEOUT)
        for proxy in self.manager.proxies:
            proxy.close()
        if self._renewer:
            await self._renewer.stop()

    async def wait_for_work(self, can_finish: Callable[[Any], bool]) -> None:
        """Waits, after `close`, for the releases that decide about `at_most_every` periods.

        A server that ends by raising SIGTERM again runs no exit hook that could send them.
        `can_finish` returns whether a thread or task keeps running while the caller waits.
        """

        def is_finished() -> bool:
            # A lease enters `releases` before it leaves `_undecided`, so read them in this order.
            if any(state.worker and can_finish(state.worker) for state in self._undecided.copy()):
                return False
            return not any(isinstance(each, LeaseState) and each.worker for each in self.manager.releases.copy())

        await poll_until(is_finished, self._work_deadline)

    def fail_open_blocks(self) -> list[LeaseState]:
        """Ends the periods of the blocks that the program's exit cuts short. Returns their leases."""
        failed = []
        for state in [*self.leases.copy(), *self._undecided.copy()]:
            # A daemon thread works until the process ends, so its lock stays for one TTL.
            work_end = clock.now() + (state.ttl if _has_daemon_holder(state) else 0.0)
            if state.has_open_block and work_end < state.min_hold_until:
                state.min_hold_until = work_end
                state.mark_lost("the program is exiting")
                self.release_in_background(state)
                failed.append(state)
        return failed

    def close_inherited(self) -> None:
        """Signals the loss of the parent's leases in a forked child, and closes inherited files."""
        for state in list(self.leases):
            state.disown()
        for proxy in self.manager.proxies:
            proxy.close_inherited()
        if self._renewer:
            self._renewer.close_pipe()


def _has_daemon_holder(state: LeaseState) -> bool:
    return state.holder is not None and state.holder.daemon and state.holder.is_alive()


_engines: weakref.WeakSet[Engine] = weakref.WeakSet()

#: The engines of parent processes. They stay referenced, so that their finalizers never run here.
inherited: list[Engine] = []


def _after_fork() -> None:
    """Cleans up early after `os.fork`. A fork from C skips this and is detected by process ID."""
    inherited.extend(_engines)
    for engine in list(_engines):
        engine.close_inherited()
    _engines.clear()
    # `multiprocessing` clears the exit hooks and finalizers of its child after this function, and then
    # runs its own fork hooks. It has always imported this module by then.
    if util := sys.modules.get("multiprocessing.util"):
        # With a negative priority, the leases outlast the child's own children, which it joins at exit.
        util.register_after_fork(_at_exit, lambda hook: util.Finalize(None, hook, exitpriority=-100))


def _at_exit() -> None:
    engines = [engine for engine in list(_engines) if engine.pid == os.getpid()]
    failed = [(state, engine.manager.releases) for engine in engines for state in engine.fail_open_blocks()]
    deadline = clock.now() + _RELEASE_TIMEOUT
    closing_deadline = clock.now() + RETRY_TIMEOUT
    for closing in [engine.close(is_exit=True) for engine in engines]:
        closing.join(max(closing_deadline - clock.now(), 0.0))

    # An engine that was closed earlier has not waited for these releases.
    run_blocking(poll_until(lambda: not any(state in pending for state, pending in failed), deadline))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
atexit.register(_at_exit)
