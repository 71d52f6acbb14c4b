"""Client features. `Features` runs on a real cluster and on the test double, which must agree."""

import asyncio
import contextlib
import contextvars
import pickle
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import patch

from cluster import Cluster
from mock_case import BUSY, UNAVAILABLE, MockTestCase, override
from mock_proxy import until

import redlockd
import redlockd.aio
from redlockd.testing import FakeService


class Features:
    """Subclasses provide `connect` and `connect_aio`, which return new clients of one service."""

    def setUp(self):
        self.client, self.other = self.connect(), self.connect()
        self.addCleanup(self.client.close)
        self.addCleanup(self.other.close)
        self.name = self.id()

    def is_free(self, **options):
        lease = self.other.try_lock(self.name, **options)
        if lease:
            lease.release()
        return lease is not None

    def test_try_lock_returns_none_while_the_lock_is_held(self):
        with self.client.try_lock(self.name, ttl=timedelta(minutes=1)) as lease:
            self.assertTrue(30 < lease.valid_for <= 60)
            self.assertFalse(self.is_free())
        self.assertTrue(self.is_free(wait=20))

    def test_force_release_ends_any_lease_or_period(self):
        self.assertIs(self.other.force_release(self.name), False)
        self.assertRaises(redlockd.Invalid, self.other.force_release, self.name, reason="")

        for options in ({}, {"shared": True}, {"at_most_every": 3_600}):
            lease = self.client.try_lock(self.name, ttl=60, wait=20, **options)
            self.assertIs(self.other.force_release(self.name), True)
            self.assertTrue(self.is_free(wait=20))
            self.assertRaises(redlockd.Lost, lease.release)

        async def force_release():
            async with self.connect_aio() as client:
                return await client.force_release(self.name)

        self.client.try_lock(self.name, at_most_every=3_600, wait=20).release()
        self.assertIs(asyncio.run(force_release()), True)
        self.assertTrue(self.is_free(wait=20))

    def test_force_release_frees_all_shared_holders(self):
        for _ in range(3):
            self.client.lock(self.name, ttl=60, shared=True).acquire()
        self.assertIs(self.other.force_release(self.name), True)
        self.assertTrue(self.is_free(wait=20))

    def test_late_copies_of_a_force_release_do_not_free_the_next_holder(self):
        engine = self.other._ensure_engine()
        [proxy] = engine.manager.proxies
        self.client.lock(self.name, ttl=60).acquire()
        with patch.object(proxy, "call", wraps=proxy.call) as call:
            self.other.force_release(self.name)

        lock_id = self.client.lock(self.name, ttl=60, wait=20).acquire().detach()
        for request in call.call_args_list:
            with contextlib.suppress(redlockd.Invalid):
                engine.run(proxy.call(*request.args))
        self.assertFalse(self.is_free())
        self.assertRaises(redlockd.Lost, self.client.attach, lock_id)  # The plain request has revoked it.

    def test_reentrant_lock_is_released_by_the_outermost_exit(self):
        lock = self.client.lock(self.name, reentrant=True)
        with lock as outer:
            with self.client.lock(self.name, reentrant=True) as inner:
                self.assertEqual(inner.token, outer.token)
                inner.release()
            self.assertEqual((inner.is_valid, outer.is_valid, self.is_free()), (False, True, False))
            self.assertIsNone(self.client.try_lock(self.name))
            # Neither another request on this thread nor another thread with this context re-enters.
            self.assertIsNone(contextvars.Context().run(lock.try_acquire))
            with ThreadPoolExecutor(1) as pool:
                self.assertIsNone(pool.submit(contextvars.copy_context().run, lock.try_acquire).result())
        self.assertTrue(self.is_free(wait=20))

    def test_detached_lease_continues_in_another_client(self):
        losses = []
        with self.client.lock(self.name, ttl=60, on_lost=losses.append) as lease:
            lock_id = lease.detach()
        self.assertEqual((lease.is_valid, lease.lost.is_set()), (False, True))
        until("the callback", lambda: losses)
        self.client.close()
        with self.other.attach(lock_id, ttl=120) as attached:
            self.assertEqual((attached.name, attached.token), (self.name, lease.token))
            self.assertGreater(attached.valid_for, 60)
        with self.assertRaises(redlockd.Lost) as raised:
            self.other.attach(lock_id)
        self.assertNotIn(lock_id, str(raised.exception))

    def test_at_most_every_cannot_be_dropped(self):
        with self.client.lock(self.name, at_most_every=60) as lease:
            for operation in (lease.detach, lease.downgrade):
                self.assertRaisesRegex(redlockd.Invalid, "at_most_every", operation)
        self.assertFalse(self.is_free())

    def test_long_hold_reports_its_reason_and_end(self):
        options = {"at_most_every": timedelta(hours=23), "reason": "daily report"}
        with self.assertRaises(KeyError), self.client.lock(self.name, **options):
            raise KeyError
        with self.client.lock(self.name, wait=20, **options):
            pass
        with self.assertRaisesRegex(redlockd.Contended, r"until 20.* UTC \(daily report\)") as raised:
            self.other.lock(self.name).acquire()
        copy = pickle.loads(pickle.dumps(raised.exception))
        self.assertEqual(
            (copy.reason, round(copy.hold_left / 3_600), str(copy)), ("daily report", 23, str(raised.exception))
        )

    def test_lock_name_comes_from_the_arguments(self):
        @self.client.locked(lambda order, **unused: f"{self.name}/{order}", owner="me")
        def holders(order, *, among):
            return [self.other.leader(f"{self.name}/{each}") for each in among]

        self.assertEqual(holders(2, among=(1, 2)), [None, "me"])

    def test_lead_with_repeat_competes_again(self):
        tokens = []

        def work(lease):
            tokens.append(lease.token)
            if len(tokens) == 3:
                raise KeyError

        self.assertRaises(KeyError, self.client.lead, self.name, work, repeat=True)
        self.assertEqual(tokens, sorted(set(tokens)))

    def test_malformed_text_and_deep_paths_are_invalid(self):
        for name, options in (
            *((name, {}) for name in ("a\x85", "/" + "/a" * 200)),
            *(("a", {"owner": owner}) for owner in ("a\n", "é" * 65)),
            ("a", {"and_": [""]}),
        ):
            with self.subTest(name=name, options=options):
                self.assertRaises(redlockd.Invalid, self.client.try_lock, name, **options)
        self.assertRaises(redlockd.Invalid, self.client.leader, "")
        self.assertRaises(redlockd.Invalid, self.client.attach, "not an ID")

    def test_subtree_conflicts_with_exclusive_ancestors_and_names_no_leader_below(self):
        root = f"//{self.name}"
        with self.client.lock(f"{root}/a", subtree=True, owner="me"):
            self.assertEqual([self.other.leader(root + rest) for rest in ("", "/a", "/a/b")], ["me", "me", None])
            self.assertIsNone(self.other.try_lock(root))
            self.assertIsNone(self.other.try_lock(root, subtree=True))
            self.other.lock(root, shared=True, wait=20).acquire().release()
        with self.client.lock(root, wait=20):
            self.assertIsNone(self.other.try_lock(f"{root}/c", subtree=True))
            self.other.lock(f"{root}/d", wait=20).acquire().release()

    def test_released_hold_on_a_path_does_not_block_the_subtree_above(self):
        with self.client.lock(f"//{self.name}/a", at_most_every=60):
            self.assertIsNone(self.other.leader(f"//{self.name}"))
        self.other.lock(f"//{self.name}", subtree=True, wait=20).acquire().release()

    def test_asyncio_has_the_same_features(self):
        async def work(lease):
            terms.append(lease)
            if len(terms) == 2:
                raise KeyError

        async def main():
            async with self.connect_aio() as client:
                lock = client.lock(self.name, reentrant=True)
                outer = await lock.acquire()
                async with lock as inner:
                    self.assertEqual(inner.token, outer.token)
                    self.assertIsNone(await asyncio.create_task(lock.try_acquire()))
                await lock.release()
                async with await client.try_lock(self.name, wait=20) as lease:
                    lock_id = lease.detach()
                    await asyncio.sleep(0.01)  # Detaching must not cancel the block.
                async with await client.attach(lock_id) as attached:
                    await attached.downgrade()
                    self.assertTrue(self.is_free(shared=True))
                with self.assertRaises(KeyError):
                    await client.lead(self.name, work, repeat=True)

        terms = []
        asyncio.run(main())


class OnACluster(Features, unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster()
        cls.addClassCleanup(cls.cluster.end)

    def connect(self):
        return redlockd.Client(self.cluster.url)

    def connect_aio(self):
        return redlockd.aio.Client(self.cluster.url)

    def test_invalid_arguments_are_named(self):
        for name, call in (
            ("at_most_for", lambda: self.client.lock("a", at_most_for=0)),
            ("wait", lambda: self.client.lock("a", wait=timedelta(seconds=-1))),
            ("on_lost", lambda: self.client.lock("a", on_lost="stop")),
            ("on_renewal_error", lambda: redlockd.Client(self.cluster.url, on_renewal_error="log")),
            ("lock_id", lambda: self.client.attach(None)),
            ("lock_id", lambda: self.client.attach("not an ID")),
        ):
            self.assertRaisesRegex(redlockd.Invalid, name, call)


class OnTheFakeService(Features, unittest.TestCase):
    def setUp(self):
        self.service = FakeService()
        self.connect, self.connect_aio = self.service.client, self.service.aio_client
        super().setUp()

    def test_simulates_contention(self):
        self.service.hold("a", owner="rival")
        self.assertRaisesRegex(redlockd.Contended, "rival", self.client.lock("a", wait=0.05).acquire)
        threading.Timer(0.05, self.service.free, ["a"]).start()
        self.assertTrue(self.client.try_lock("a", wait=20).is_valid)

    def test_limits_can_be_set(self):
        with FakeService(max_ttl=timedelta(hours=1), max_hold=7_200).client() as client:
            self.assertGreater(client.try_lock("a", ttl=3_600).valid_for, 3_000)
            self.assertRaisesRegex(redlockd.Invalid, "max_hold", client.try_lock, "b", at_most_every=7_201)

    def test_simulates_loss(self):
        lock = self.client.lock("a", reentrant=True)
        with self.assertRaises(redlockd.Lost), lock as lease:
            self.service.lose("a")
            self.assertTrue(lease.lost.is_set())
            self.assertRaises(redlockd.Lost, lock.acquire)
        self.assertRaisesRegex(redlockd.Invalid, "not held", self.service.lose, "a")

    def test_renews_several_leases(self):
        client = self.service.client(on_renewal_error=lambda name, error: errors.append(error))
        self.addCleanup(client.close)
        errors, states = [], [client.try_lock(name, ttl=6)._state for name in "abc"]
        until("renewals", lambda: all(state.renewed > state.min_hold_until for state in states))
        self.assertEqual(errors, [])

    def test_simulates_an_outage(self):
        lease = self.client.try_lock("a", ttl=2)
        self.service.is_available = False
        self.assertRaises(redlockd.Unavailable, self.client.try_lock, "b")
        self.assertTrue(lease.lost.wait(20))

    def test_serves_the_module_level_functions(self):
        @redlockd.locked("a", owner="me")
        def holder():
            return asyncio.run(redlockd.aio.leader("a")), self.service.holder("a")

        for _ in range(2):
            with self.service.as_default():
                self.assertEqual(holder(), ("me", "me"))
        self.assertIsNone(redlockd._client._engine_factory)


class ForceRelease(MockTestCase):
    ZEROS = "0" * 16
    OTHER_LEASE = 400, {"code": "failed_precondition"}
    ENDING = 200, {"ending": {"lease": "a2"}, "others": [{"lease": "a1"}]}
    DELETED = 200, {"deleted": {}}

    def force_release(self, *responses):
        """Returns the result or the error's class, and the `ifLease` of each request."""
        proxy = self.start(override(revoke=list(responses)))
        try:
            result = self.client(proxy).force_release("a")
        except redlockd.Error as error:
            result = type(error)
        requests = proxy.messages("Revoke")
        self.assertEqual([each.get("now", False) for each in requests], ["ifLease" in each for each in requests])
        return result, [each.get("ifLease") for each in requests]

    def test_frees_each_revoked_lease_by_its_id(self):
        for first in (self.OTHER_LEASE, UNAVAILABLE, (200, {"free": {}})):
            outcome = self.force_release(first, self.ENDING, self.OTHER_LEASE, self.DELETED)
            self.assertEqual(outcome, (True, [self.ZEROS, None, "a1", "a2"]))

    def test_denial_revokes_nothing(self):
        denied = 403, {"code": "permission_denied"}
        self.assertEqual(self.force_release(denied, self.ENDING), (redlockd.NotAllowed, [self.ZEROS]))

    def test_request_without_a_lease_is_repeated_only_if_it_cannot_have_run(self):
        outcome = self.force_release(BUSY, UNAVAILABLE, BUSY, UNAVAILABLE, self.ENDING)
        self.assertEqual(outcome, (redlockd.Unavailable, [self.ZEROS, self.ZEROS, None, None]))

    def test_request_with_a_lease_is_repeated(self):
        outcome = self.force_release(self.OTHER_LEASE, self.ENDING, UNAVAILABLE, self.DELETED)
        self.assertEqual(outcome, (True, [self.ZEROS, None, "a1", "a1", "a2"]))

    def test_invalid_response_frees_nothing(self):
        outcome = self.force_release(self.OTHER_LEASE, (200, {"ending": {}}))
        self.assertEqual(outcome, (redlockd.Unavailable, [self.ZEROS, None]))


class RenewalHook(MockTestCase):
    def test_failing_or_blocked_hook_does_not_stop_renewals(self):
        def hook(name, error):
            reports.append((name, str(error)))
            if len(reports) == 1:
                raise KeyError
            unblock.wait()

        reports, unblock = [], threading.Event()
        self.addCleanup(unblock.set)
        echo = 503, {"code": "unavailable", "message": "rl1_secret failed"}
        server = self.start(override(renew=[echo, UNAVAILABLE, None]))
        with self.assertLogs("redlockd", "ERROR"), self.client(server, on_renewal_error=hook).lock("a", ttl=1):
            until("renewals after the failures", lambda: len(server.messages("Renew")) >= 4)
            until("both reports", lambda: len(reports) >= 2)
        self.assertEqual(reports, [("a", f"{server.url}: *** failed"), ("a", f"{server.url}: no quorum")])


if __name__ == "__main__":
    unittest.main()
