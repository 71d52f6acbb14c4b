"""An exception at any point reaches the program unchanged, and leaves no lock held."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import itertools
import signal
import sys
import threading
import types
import unittest
import warnings
from unittest.mock import patch

from injection import TimeLimit, each_injection
from mock_case import CONTENDED, UNAVAILABLE, MockTestCase, override
from mock_proxy import granted, lock_service, until

import redlockd
from redlockd.schedule import scheduled_once

# Fewer positions would mean that the injection does not reach the protocol code.
MIN_POSITIONS = 100


class Ledger:
    """A handler for the mock proxy that tracks the leases that are not released."""

    def __init__(self):
        self.held = set()
        self.rejects_first_attempts = False
        self._abandoned = set()
        self._mutex = threading.Lock()

    def __call__(self, call, message):
        with self._mutex:
            if call == "Release":
                self.held.discard(message["lockId"])
            if call != "Acquire":
                return lock_service(call, message)
            request_id = message["requestId"]
            if "abandon" in message:
                self._abandoned.add(request_id)
            if request_id in self._abandoned and request_id not in self.held:
                return CONTENDED
            if self.rejects_first_attempts and message["attempt"] == 1:
                return 502, b"<html>"
            self.held.add(request_id)
            return granted(300, lockId=request_id)


class InjectionTestCase(MockTestCase):
    def setUp(self):
        super().setUp()
        # An interrupt can drop a coroutine or a socket between its creation and its first use.
        self.enterContext(warnings.catch_warnings())
        warnings.simplefilter("ignore", ResourceWarning)
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        self.addCleanup(gc.collect)
        self.addCleanup(self.close_dropped_connections)
        self.engines = set()
        self.ledger = Ledger()
        self.server = self.start(self.ledger)

    def close_dropped_connections(self):
        for engine in self.engines:
            for proxy in engine.manager.proxies:
                proxy.close_inherited()

    @contextlib.contextmanager
    def expect(self, injection):
        """Runs a block under an injection, and checks that the block raises exactly that error."""
        try:
            with injection:
                yield
        except BaseException as error:
            if error is not injection.error:
                raise AssertionError(f"the error from {injection.place} was replaced") from error
        else:
            self.assertIsNone(injection.place, "the error was swallowed")

    def assert_nothing_is_held(self, client, injection):
        """Waits for all releases. The injected error and its traceback are still referenced."""
        for engine in client._engines.values():
            self.engines.add(engine)
            engine.scheduler.wake()
            until(f"renewals to stop after {injection.place}", lambda engine=engine: not engine.leases)
        until(f"the release after {injection.place}", lambda: not self.ledger.held)

    def check(self, client, action, error_class=TimeLimit):
        action()
        for positions, injection in enumerate(each_injection(error_class)):  # noqa: B007
            with self.expect(injection):
                contextvars.copy_context().run(action)
            self.assert_nothing_is_held(client, injection)
        self.assertGreater(positions, MIN_POSITIONS)


class Synchronous(InjectionTestCase):
    def setUp(self):
        super().setUp()
        self.locks = self.client(self.server)

    def hold(self, lock):
        with lock as lease:
            self.assertTrue(lease.is_valid)

    def test_block_of_a_shared_lock_object(self):
        lock = self.locks.lock("a", ttl=300, wait=5, on_lost=id)
        for error_class in (TimeLimit, KeyboardInterrupt):
            self.check(self.locks, lambda: self.hold(lock), error_class)

    def test_block_that_needs_a_retry_and_a_new_connection(self):
        self.ledger.rejects_first_attempts = True
        locks = self.client(self.server, self.server)
        self.check(locks, lambda: self.hold(locks.lock("a", ttl=300)))

    def test_first_block_of_a_client_leaves_the_client_usable(self):
        for injection in each_injection(TimeLimit):
            with redlockd.Client(self.server.url.replace("127.0.0.1", "localhost")) as locks:
                with self.expect(injection):
                    self.hold(locks.lock("a", ttl=300))
                self.hold(locks.lock("a", ttl=300))
                self.assert_nothing_is_held(locks, injection)

    def test_block_with_a_renewal_process(self):
        locks = self.client(self.server, renew_in="process")
        self.check(locks, lambda: self.hold(locks.lock("a", ttl=300)))
        self.assertEqual(locks._ensure_engine()._renewer._rows, {})

    def test_inner_block_leaves_the_outer_lease_held(self):
        lock = self.locks.lock("a", ttl=300, reentrant=True)
        for injection in each_injection(TimeLimit):
            with lock as outer:
                with self.expect(injection):
                    self.hold(lock)
                outer._engine.end_abandoned()
                self.assertEqual((outer.is_valid, len(self.ledger.held)), (True, 1), injection.place)
            self.assert_nothing_is_held(self.locks, injection)

    def test_lead(self):
        self.check(self.locks, lambda: self.locks.lead("a", id, ttl=300))

    def test_lead_after_a_loss(self):
        def handler(call, message):
            response = self.ledger(call, message)
            return (200, {"outcome": "RELEASE_OUTCOME_NOT_HELD"}) if call == "Release" and len(terms) == 1 else response

        def lead():
            terms.clear()
            self.locks.lead("a", terms.append, ttl=300)
            self.assertEqual(len(terms), 2)

        terms, self.server.handler = [], handler
        self.check(self.locks, lead)

    def test_decorated_functions(self):
        @self.locks.locked("a", ttl=300)
        def rows():
            yield

        self.check(self.locks, lambda: list(rows()))
        self.check(self.locks, scheduled_once("a", at_most_every=60, client=self.locks)(int))

    def test_acquire(self):
        for injection in each_injection(TimeLimit):
            lease = None
            with self.expect(injection):
                lease = self.locks.try_lock("a", ttl=300)
            if lease:
                lease.release()
            self.assert_nothing_is_held(self.locks, injection)

    def test_acquire_as_an_inner_call_returns(self):
        """A signal handler can also run at this point, if built-in code made the call."""

        def interrupt(frame, event, result):
            is_held = event == "return" and isinstance(result, redlockd.Lease) and hasattr(result, "_state")
            if is_held and frame.f_back is not here and next(returns) == injection.position:
                injection.place = frame.f_code.co_name
                raise TimeLimit

        here, lock = sys._getframe(), self.locks.lock("a", ttl=300)
        for acquire in (lock.acquire, lock.try_acquire, functools.partial(self.locks.try_lock, "a", ttl=300)):
            for position in itertools.count():
                injection, returns = types.SimpleNamespace(position=position, place=None), itertools.count()
                sys.setprofile(interrupt)
                with contextlib.suppress(TimeLimit):
                    acquire().release()
                sys.setprofile(None)
                self.assert_nothing_is_held(self.locks, injection)
                if injection.place is None:
                    break
            self.assertGreater(position, 0)

    def test_release_completes_once_it_has_started(self):
        unstarted = []
        for injection in each_injection(TimeLimit):
            lease = self.locks.try_lock("a", ttl=300)
            with self.expect(injection):
                lease.release()
            if lease.is_valid:
                unstarted.append(injection.place[1])
                lease.release()
            self.assert_nothing_is_held(self.locks, injection)
        # These are the call itself, and the `try` that is its first line.
        self.assertEqual(unstarted, ["release"] * 2)


class AmongManyThreads(InjectionTestCase):
    """Blocking calls that run on the background thread."""

    def setUp(self):
        super().setUp()
        self.enterContext(patch("redlockd.engine._MIN_ACTIVE_CALLS", 1))
        self.locks = self.client(self.server)

    def test_block(self):
        def hold():
            with self.locks.lock("a", ttl=300, wait=5) as lease:
                self.assertTrue(lease.is_valid)

        self.check(self.locks, hold)


class Asyncio(InjectionTestCase):
    def check_task(self, action):
        async def main():
            async with redlockd.aio.Client(self.server.url) as locks:
                await action(locks)
                for positions, injection in enumerate(each_injection(TimeLimit)):  # noqa: B007
                    with self.expect(injection):
                        await action(locks)
                    self.assert_nothing_is_held(locks, injection)
                    await asyncio.sleep(0)  # A leftover cancellation would arrive here.
            self.assertGreater(positions, MIN_POSITIONS)

        asyncio.run(main())

    def test_block(self):
        async def hold(locks):
            async with locks.lock("a", ttl=300):
                pass

        self.check_task(hold)

    def test_lead(self):
        self.check_task(lambda locks: locks.lead("a", lambda lease: asyncio.sleep(0), ttl=300))


class Signals(MockTestCase):
    def raise_on_signal(self, error):
        def handler(*details):
            raise error

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, handler))

    def interrupt_main_thread(self, message):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    def test_error_of_a_handler_ends_a_waiting_call(self):
        def acquire(message):
            return CONTENDED if "abandon" in message else self.interrupt_main_thread(message)

        locks = self.client(self.start(override(acquire=acquire)))
        for error in (TimeoutError(), ConnectionError(), UnicodeError(), redlockd.Unavailable("from the program")):
            self.raise_on_signal(error)
            with self.assertRaises(type(error)) as raised:
                locks.lock("a", wait=60).acquire()
            self.assertIs(raised.exception, error)

    def test_interrupted_release_continues_in_the_background(self):
        self.raise_on_signal(TimeoutError())
        server = self.start(override(release=[self.interrupt_main_thread, UNAVAILABLE, None]))
        with self.assertRaises(TimeoutError), self.client(server).lock("a", ttl=300):
            pass
        until("the retries", lambda: len(server.messages("Release")) >= 3)

    def test_error_of_a_handler_ends_lead_after_a_loss(self):
        def work(lease):
            terms.append(lease)
            self.assertTrue(lease.lost.wait(20))
            if len(terms) == 1:
                signal.raise_signal(signal.SIGUSR1)
            raise SystemExit("the work ran again")

        terms = []
        self.raise_on_signal(LookupError())
        locks = self.client(self.start(override(renew=(200, {"lost": {}}))))
        self.assertRaises(LookupError, locks.lead, "a", work, ttl=1)


if __name__ == "__main__":
    unittest.main()
