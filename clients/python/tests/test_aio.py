"""The asyncio client and leader election."""

import asyncio
import threading
import unittest
from unittest.mock import patch

from mock_case import MockTestCase, override
from mock_proxy import lock_service, until

import redlockd
import redlockd.aio
from redlockd import clock

LOST = 200, {"lost": {}}


class TaskTest(MockTestCase, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.server = self.start()
        self.locks = redlockd.aio.Client(self.server.url)
        self.addAsyncCleanup(self.locks.close)

    def fail_next_renewal(self):
        self.server.handler = override(renew=[LOST, None])


class AsyncBlock(TaskTest):
    async def test_is_cancelled_when_its_lease_is_lost(self):
        self.fail_next_renewal()
        with self.assertRaisesRegex(redlockd.Lost, "no longer store it"):
            async with self.locks.lock("a", ttl=1):
                await asyncio.sleep(60)
        # The task must continue as if it had never been cancelled.
        await asyncio.wait_for(asyncio.sleep(0.01), 20)
        self.assertEqual(asyncio.current_task().cancelling(), 0)

    async def test_own_exception_takes_precedence_over_lost(self):
        self.fail_next_renewal()
        with self.assertRaises(KeyError):
            async with self.locks.lock("a", ttl=1):
                try:
                    await asyncio.sleep(60)
                finally:
                    raise KeyError

    async def test_raises_lost_if_it_suppresses_the_cancellation(self):
        self.fail_next_renewal()
        with self.assertRaises(redlockd.Lost):
            async with self.locks.lock("a", ttl=1) as lease:
                with self.assertRaises(asyncio.CancelledError):
                    await asyncio.sleep(60)
                self.assertFalse(lease.is_valid)

    async def test_releases_its_lock_when_cancelled(self):
        held, failures = asyncio.Event(), [(503, {"code": "unavailable"})]

        def handler(call, message):
            return failures.pop() if call == "Release" and failures else lock_service(call, message)

        self.server.handler = handler

        async def hold():
            async with self.locks.lock("a"):
                held.set()
                await asyncio.sleep(60)

        task = asyncio.create_task(hold())
        await held.wait()
        task.cancel()
        await asyncio.sleep(0)
        await asyncio.to_thread(until, "a release", lambda: self.server.messages("Release"))
        # Cancel again while the release is being retried.
        task.cancel()
        with self.assertRaises(asyncio.CancelledError):
            await task
        await asyncio.to_thread(until, "the second release attempt", lambda: len(self.server.messages("Release")) == 2)

    async def test_task_is_not_cancelled_after_the_block(self):
        async with self.locks.lock("a", ttl=1) as lease:
            await lease.release()
        self.assertFalse(lease.is_valid)
        # Move the lease clock past the expiry.
        with patch.object(clock, "now", lambda now=clock.now: now() + 1_000):
            await asyncio.sleep(1.2)
        self.assertEqual(len(self.server.messages("Release")), 1)


class LeaderElection(TaskTest):
    async def test_work_restarts_after_the_lease_is_lost(self):
        terms = []

        async def work(lease):
            terms.append(lease)
            if len(terms) == 1:
                self.fail_next_renewal()
                await asyncio.sleep(60)
            return "done"

        self.assertEqual(await self.locks.lead("a", work, ttl=1), "done")
        self.assertEqual(len(terms), 2)
        self.assertEqual(self.server.messages("Acquire")[0]["wait"], "10.000000s")

    def test_synchronous_work_runs_on_the_calling_thread(self):
        terms, threads = [], redlockd.Client(self.server.url)
        self.addCleanup(threads.close)

        def work(lease):
            terms.append(lease)
            if len(terms) == 1:
                self.fail_next_renewal()
                self.assertTrue(lease.lost.wait(20))
            return threading.current_thread()

        self.assertIs(threads.lead("a", work, ttl=1), threading.current_thread())
        self.assertEqual(len(terms), 2)


if __name__ == "__main__":
    unittest.main()
