"""What the caller and a rival see after an outage, a failed proxy or a closed event loop."""

import asyncio
import contextlib
import threading
import unittest
from unittest.mock import patch

from mock_case import BUSY, UNAVAILABLE, MockTestCase, override
from mock_proxy import until
from test_shared_rules import NOT_HELD, ServiceTestCase
from test_timing import CONTENDED, DEFAULTS, GRANTED, HANG, NO_QUORUM, TimingTestCase

import redlockd
import redlockd.aio
from redlockd.connection import Connection
from redlockd.options import LockRequest

DAY = 86_400


class Abandon(TimingTestCase):
    def cancel(self):
        task = self.start_acquire()
        self.advance(1)
        self.scheduler.cancel(task)

    def test_moves_to_the_next_proxy(self):
        for failure in (HANG, NO_QUORUM, (0, None)):
            with self.subTest(failure):
                self.calls.clear()
                self.first["Acquire"] = [HANG, failure]
                self.cancel()
                self.advance(30)
                self.assertTrue(self.messages("Acquire")[-1]["abandon"])
                self.assertEqual(len(self.times("second", "Release")), 1)

    def test_outlasts_a_short_outage_of_all_proxies(self):
        self.first["Acquire"], self.second["Acquire"] = [HANG, NO_QUORUM], NO_QUORUM
        self.cancel()
        self.advance(5)
        self.second["Acquire"] = [(0, GRANTED), (0, CONTENDED)]
        self.advance(5)
        self.assertEqual(len(self.messages("Release")), 1)

    def test_ends_in_a_long_outage(self):
        self.first["Acquire"], self.second["Acquire"] = [HANG, NO_QUORUM], NO_QUORUM
        self.cancel()
        self.advance(13)
        self.assertEqual(self.engine.manager.acquires, set())


class ExpiredLeaseWithLongHold(TimingTestCase):
    def setUp(self):
        super().setUp()
        for proxy in (self.first, self.second):
            proxy["Renew"] = proxy["Release"] = NO_QUORUM
        self.lease = redlockd.Lease(self.engine, None, None)
        self.engine.submit(self.engine.acquire(LockRequest("a", ttl=3, at_most_every=DAY), self.lease._on_grant))
        self.advance(60)
        self.assertEqual((self.lease.is_valid, self.messages("Release")), (False, []))

    def release(self, failed):
        with self.assertRaises(redlockd.Lost):
            self.scheduler.finish(self.scheduler.spawn(self.lease._begin_release(failed)))

    def test_success_keeps_the_hold(self):
        self.second["Release"] = DEFAULTS["Release"]
        self.release(failed=False)
        self.assertIn("keepFor", self.messages("Release")[-1])

    def test_failure_ends_the_hold_once_a_proxy_responds(self):
        self.release(failed=True)
        self.advance(60)
        self.calls.clear()
        self.second["Release"] = DEFAULTS["Release"]
        self.advance(5)
        self.assertEqual(len(self.times("second", "Release")), 1)
        self.assertEqual(self.messages("Release")[-1], {"lockId": "rl1_secret"})


class ReleaseFailover(MockTestCase):
    def lease(self, first_release=None):
        first, second = self.start(override(release=first_release)), self.start(override(release=NOT_HELD))
        return first, second, self.client(first, second).try_lock("a", ttl=120)

    def test_rate_limit_does_not_hide_a_loss(self):
        for response in (BUSY, (429, b"<html>")):
            self.assertRaises(redlockd.Lost, self.lease(response)[2].release)

    def test_refused_connection_does_not_hide_a_loss(self):
        async def refuse_first(address, *arguments):
            if address.url == first.url:
                raise ConnectionRefusedError
            return await connect(address, *arguments)

        (first, _, lease), connect = self.lease(), Connection.open
        lease._engine.manager.proxies[0].close()
        with patch.object(Connection, "open", refuse_first):
            self.assertRaises(redlockd.Lost, lease.release)

    def test_attempt_that_may_have_run_is_not_a_loss(self):
        for response in (UNAVAILABLE, (502, b"<html>"), lambda message: None):
            _, second, lease = self.lease(response)
            if callable(response):
                self.set_call_timeout(0.5)
            lease.release()
            self.assertTrue(second.messages("Release"))


class LossCallbacks(ServiceTestCase):
    def test_slow_callback_does_not_delay_another(self):
        both = threading.Barrier(3, timeout=20)
        for name in "ab":
            self.locks.try_lock(name, on_lost=lambda _: both.wait())
            self.service.lose(name)
        both.wait()

    def test_callback_runs_if_no_thread_can_start(self):
        called = threading.Event()
        self.locks.try_lock("a", on_lost=lambda _: called.set())
        with patch.object(threading.Thread, "start", side_effect=RuntimeError):
            self.service.lose("a")
            self.assertTrue(called.wait(20))


class ClosedEventLoop(ServiceTestCase):
    def setUp(self):
        super().setUp()
        self.aio = self.service.aio_client()
        self.addCleanup(lambda: asyncio.run(self.aio.close()))

    def close_loop_under(self, job, condition):
        """Runs a job until a condition holds. Its task stays referenced, so no finalizer helps."""

        async def wait():
            while not condition():
                await asyncio.sleep(0.01)

        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.set_exception_handler(lambda *_: None)
            self.task = loop.create_task(job)
            loop.run_until_complete(asyncio.wait_for(wait(), 20))

    def test_block_is_signalled_and_released_as_failed(self):
        async def job():
            async with self.aio.lock("a", ttl=300, at_most_every=DAY, on_lost=losses.append) as lease:
                leases.append(lease)
                await asyncio.Event().wait()

        leases, losses = [], []
        self.close_loop_under(job(), lambda: leases)
        until("the release", lambda: self.service.holder("a") is None)
        self.assertIn("event loop was closed", str(until("the signal", lambda: losses)[0]))

    def test_waiter_keeps_no_later_grant(self):
        self.service.hold("a")
        self.close_loop_under(self.aio.lock("a", ttl=300, wait=300).acquire(), lambda: self.service._table._queue)
        self.service.free("a")
        self.assertIsNotNone(self.rival.try_lock("a", wait=20))

    def test_lease_whose_task_has_finished_continues_on_another_loop(self):
        stack = contextlib.AsyncExitStack()
        leases = [asyncio.run(self.aio.try_lock("a")), asyncio.run(stack.enter_async_context(self.aio.lock("b")))]
        until("the check of the tasks", lambda: not leases[0]._engine.checks)
        self.assertTrue(all(lease.is_valid for lease in leases))
        asyncio.run(stack.aclose())
        self.assertIsNone(self.service.holder("b"))


if __name__ == "__main__":
    unittest.main()
