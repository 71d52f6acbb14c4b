"""Locks without a fencing token, on a real cluster and on the test double, which must agree."""

import asyncio
import importlib.util
import tempfile
import unittest
from unittest.mock import patch

from cluster import Cluster
from mock_case import MockTestCase, override
from mock_proxy import until

import redlockd
import redlockd.aio
from redlockd import manager
from redlockd.schedule import scheduled_once
from redlockd.testing import FakeService


class WithoutCounterServer:
    """Subclasses provide `connect` and `connect_aio`, for a service that issues no tokens."""

    def setUp(self):
        self.client, self.other = self.connect(), self.connect()
        self.addCleanup(self.client.close)
        self.addCleanup(self.other.close)
        self.name = self.id()

    def test_lease_excludes_others_and_survives_a_renewal_and_a_handover(self):
        lease = self.client.lock(self.name, ttl=6, best_effort_token=True).acquire()
        self.assertIsNone(lease.token)
        granted = lease._state.renewed
        until("a renewal", lambda: lease._state.renewed > granted)

        with self.other.attach(lease.detach()) as attached:
            self.assertIsNone(attached.token)
            self.assertIsNone(self.client.try_lock(self.name, best_effort_token=True))
        self.client.lock(self.name, wait=20, best_effort_token=True).acquire()

    def test_error_names_the_option(self):
        with self.client.lock("connected", best_effort_token=True):
            pass
        with patch.object(self.client._ensure_engine().manager, "retry_timeout", 0):
            self.assertRaisesRegex(redlockd.Unavailable, "Use best_effort_token=True", self.client.try_lock, self.name)

    def test_request_that_requires_a_token_does_not_join(self):
        lock = self.client.lock(self.name, reentrant=True, best_effort_token=True)
        with lock, lock as inner:
            self.assertIsNone(inner.token)
            self.assertIsNone(self.client.try_lock(self.name, reentrant=True))

    def test_scheduled_job_runs_once(self):
        options = {"at_most_every": 60, "best_effort_token": True}
        job = scheduled_once(self.name, client=self.client, **options)(lambda: [redlockd.current_lease().token])
        self.assertEqual([job(), job()], [[None], None])

        async def run_twice():
            async with self.connect_aio() as client:

                @redlockd.aio.scheduled_once(self.name + "/aio", client=client, **options)
                async def job():
                    return [redlockd.aio.current_lease().token]

                return [await job(), await job()]

        self.assertEqual(asyncio.run(run_twice()), [[None], None])

    @unittest.skipUnless(importlib.util.find_spec("redis"), "redis-py is not installed")
    def test_drop_in_holds_and_extends_its_lock(self):
        from redis import Redis

        from redlockd import redis_py

        self.addCleanup(redis_py.uninstall)
        redis_py.install(stage="redlockd", namespace="shop", client=self.client, best_effort_token=True)
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        unused = Redis(unix_socket_path=f"{folder.name}/socket")  # This stage sends no command.
        with unused.lock(self.name, timeout=60) as lock:
            self.assertIsNone(lock.fencing_token)
            self.assertTrue(lock.extend(1))
            self.assertFalse(unused.lock(self.name).acquire(blocking=False))


class RealCluster(WithoutCounterServer, unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster()
        cls.addClassCleanup(cls.cluster.end)
        with redlockd.Client(cls.cluster.url) as client, client.lock("ready", wait=60):
            cls.cluster.stop_counter()

    def connect(self):
        return redlockd.Client(self.cluster.url)

    def connect_aio(self):
        return redlockd.aio.Client(self.cluster.url)


class Double(WithoutCounterServer, unittest.TestCase):
    def setUp(self):
        self.service = FakeService()
        self.service.issues_tokens = False
        self.connect, self.connect_aio = self.service.client, self.service.aio_client
        super().setUp()

    def test_any_request_joins_a_lease_that_has_a_token(self):
        self.service.issues_tokens = True
        with self.client.lock("a", reentrant=True, best_effort_token=True) as outer:
            with self.client.lock("a", reentrant=True) as inner:
                self.assertGreater(outer.token, 0)
                self.assertEqual(inner.token, outer.token)


class FaultyProxy(MockTestCase):
    def test_grant_without_a_required_token_is_released(self):
        self.enterContext(patch.object(manager, "RETRY_TIMEOUT", 0))
        grant = {"lockId": "rl1_secret", "noToken": {}, "validity": "60s"}
        proxy = self.start(override(acquire=(200, {"granted": grant})))
        self.assertRaises(redlockd.Unavailable, self.client(proxy).try_lock, "a")
        until("the release", lambda: proxy.messages("Release"))
