"""Many threads or tasks on one client, against a real proxy."""

import asyncio
import contextlib
import json
import select
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from cluster import Proxy
from mock_case import CONTENDED, MockTestCase, override
from mock_proxy import until
from redis_servers import Redis, Sandbox

import redlockd
import redlockd.aio
from redlockd import engine
from redlockd.connection import Connection
from redlockd.coroutines import poll_until
from redlockd.messages import CALL_BATCH, RELEASE

CALLERS = 2 * engine._MIN_ACTIVE_CALLS


def record_requests(test):
    """Returns a list that gets the method, the body and the thread of each request."""
    requests, send = [], Connection.send

    def record(connection, method, body, *others):
        requests.append((method, body, threading.current_thread()))
        return send(connection, method, body, *others)

    test.enterContext(patch.object(Connection, "send", record))
    return requests


class RealProxy(MockTestCase):
    @classmethod
    def setUpClass(cls):
        sandbox = cls.enterClassContext(Sandbox())
        near, far = Redis(sandbox), Redis(sandbox)
        config = sandbox.directory / "redlockd.toml"
        config.write_text(f'[groups.far]\nprefixes = ["far/"]\nnodes.urls = ["{far.url}"]\n')
        options = "--config", config, "--nodes-urls", near.url, "--nodes-bootstrap", "now", "--drain-delay", "0s"
        cls.cluster = cls.enterClassContext(Proxy("serve", *options))
        with redlockd.Client(cls.cluster.url) as locks:
            for name in ("ready", "far/ready"):
                locks.lock(name, wait=30).acquire()

    def setUp(self):
        super().setUp()
        self.requests = record_requests(self)

    def batches(self):
        return [body for method, body, _ in self.requests if method == CALL_BATCH]

    def test_threads_share_batches(self):
        locks = self.client(self.cluster)

        def cycle_until_batched(number):
            tokens = []
            while len(tokens) < 2 or not any(b'"release"' in body for body in self.batches()):
                with locks.lock(f"thread/{number}", ttl=60, wait=30) as lease:
                    tokens.append(lease.token)
            return tokens

        with ThreadPoolExecutor(CALLERS) as pool, contextlib.closing(locks):
            for tokens in pool.map(cycle_until_batched, range(CALLERS), timeout=60):
                self.assertEqual(tokens, sorted(set(tokens)))

    def test_tasks_take_one_lock_in_turn(self):
        tokens = []

        async def hold(locks):
            async with locks.lock("turns", ttl=60, wait=60) as lease:
                tokens.append(lease.token)
                await asyncio.sleep(0)
                self.assertEqual(tokens[-1], lease.token)

        async def main():
            async with redlockd.aio.Client(self.cluster.url) as locks:
                await self.start_together(locks, [hold(locks) for _ in range(CALLERS)])

        asyncio.run(main())
        self.assertEqual((len(tokens), tokens), (CALLERS, sorted(set(tokens))))
        self.assertEqual(self.batches()[0].count(b'"acquire"'), CALLERS)

    def test_cancelled_tasks_leave_no_lock(self):
        names = [f"cancelled/{number}" for number in range(CALLERS)]

        async def main():
            async with redlockd.aio.Client(self.cluster.url) as locks:
                calls = self.start_together(locks, [locks.try_lock(name, ttl=300) for name in names])
                # The loop is blocked meanwhile, so no task receives its grant.
                until("the batch", self.batches)
                calls.cancel()
                with self.assertRaises(asyncio.CancelledError):
                    await calls
                for name in names:
                    async with locks.lock(name, wait=30):
                        pass

        asyncio.run(main())

    def test_node_groups_get_separate_batches(self):
        async def main():
            async with redlockd.aio.Client(self.cluster.url) as locks:
                for names in (["a", "b", "far/a", "far/b"], ["c", "d", "far/c", "far/d"]):
                    self.requests.clear()
                    self.assertTrue(all(await self.start_together(locks, map(locks.try_lock, names))))
                return [[call["acquire"]["name"] for call in json.loads(body)["calls"]] for body in self.batches()]

        self.assertCountEqual(asyncio.run(main()), [["c", "d"], ["far/c", "far/d"]])

    def start_together(self, locks, calls):
        """Starts the calls while the background thread is blocked. Returns the future of all results."""
        is_blocked, have_started = threading.Event(), threading.Event()

        async def block():
            is_blocked.set()
            have_started.wait(20)

        locks._ensure_engine().scheduler.spawn(block())
        self.assertTrue(is_blocked.wait(20))
        tasks = [asyncio.create_task(call, eager_start=True) for call in calls]
        have_started.set()
        return asyncio.gather(*tasks)


class BlockingCalls(MockTestCase):
    def start_waiters(self, count):
        """Returns a client, and the futures of its threads that wait for a held lock."""
        server = self.start(override(acquire=lambda message: None if "wait" in message else CONTENDED))
        pool = self.enterContext(ThreadPoolExecutor(count))
        locks = self.client(server)
        waiters = [pool.submit(locks.try_lock, "held", wait=300) for _ in range(count)]
        until("the waiters", lambda: len(server.messages("Acquire")) == count)
        return locks, waiters

    def test_one_caller_stays_on_its_thread_beside_idle_waiters(self):
        locks, _ = self.start_waiters(CALLERS)
        requests = record_requests(self)
        self.assertIsNone(locks.try_lock("other"))
        self.assertEqual([thread for _, body, thread in requests if b"other" in body], [threading.current_thread()])

    def test_closing_ends_a_call_on_the_background_thread(self):
        self.enterContext(patch.object(engine, "_MIN_ACTIVE_CALLS", 1))
        locks, [waiter] = self.start_waiters(1)
        locks.close()
        self.assertRaisesRegex(redlockd.Unavailable, "closed", waiter.result, 20)

    def test_finalizer_on_the_background_thread_never_waits_for_a_batch(self):
        locks = self.client(self.start())
        scheduler = locks._ensure_engine().scheduler

        async def collect_garbage():
            scheduler.spawn(poll_until(bool, 0.0))  # With a backlog, a task's call would join a batch.
            return locks.try_lock("a")

        task = scheduler.spawn(collect_garbage())
        until("the finalizer", lambda: task.is_done)
        self.assertTrue(task.result().is_valid)

    def test_signal_handler_never_waits_for_a_thread_that_needs_its_mutex(self):
        self.enterContext(patch.object(engine, "_MIN_ACTIVE_CALLS", 1))
        locks = self.client(self.start(), renew_in="process")
        lease, requests = locks.try_lock("a"), record_requests(self)

        def handle_signal():
            with locks._ensure_engine()._renewer._lock:
                lease.release()

        handler = threading.Thread(target=handle_signal, daemon=True)
        handler.start()
        until("the handler", lambda: not handler.is_alive())
        self.assertEqual([thread for method, _, thread in requests if method == RELEASE], [handler])

    def test_greenlets_never_block_on_the_background_thread(self):
        locks, requests = self.client(self.start()), record_requests(self)
        self.enterContext(patch.object(engine, "_MIN_ACTIVE_CALLS", 1))
        locks.try_lock("a")
        with patch.object(select, "select", wraps=select.select):
            locks.try_lock("b")
        self.assertEqual([thread is threading.current_thread() for _, _, thread in requests], [False, True])


if __name__ == "__main__":
    unittest.main()
