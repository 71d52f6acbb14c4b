"""The rules of docs/design/protocol/clients.md, checked against a mock proxy."""

import asyncio
import base64
import contextlib
import io
import logging
import threading
import time
import traceback
import unittest
from unittest.mock import patch

from mock_case import BUSY, CONTENDED, UNAVAILABLE, MockTestCase, override
from mock_proxy import granted, until
from test_timing import NO_QUORUM, TimingTestCase

import redlockd
import redlockd.aio
from redlockd import clock, engine, manager, proxy

LOCK_TYPE_FIELDS = {"mode", "moreNames", "subtree", "reason"}


class LeaseExpiry(MockTestCase):
    def test_counts_from_before_the_request_and_only_a_renewal_extends_it(self):
        arrivals = []

        def acquire(message):
            arrivals.append(clock.now())
            time.sleep(0.2)
            return granted(50.0, servedFor="1s")

        def renew(message):
            self.assertTrue(is_seen.wait(20))
            return 200, {"renewed": {"validity": "600s"}}

        is_seen = threading.Event()
        renewals = [UNAVAILABLE, (200, {"renewed": {"validity": "1s"}}), renew]
        server = self.start(override(acquire=acquire, renew=renewals))
        before = clock.now()
        with self.client(server).lock("a", ttl=1.5) as lease:
            end = lease._state.end
            self.assertTrue(before <= end - 51 <= arrivals[0], (before, end, arrivals))
            until("a failed and a short renewal", lambda: len(server.messages("Renew")) == 3)
            self.assertEqual(lease._state.end, end)
            is_seen.set()
            until("the long renewal", lambda: lease._state.end != end)
            self.assertGreater(lease.valid_for, 300)


class LossSignal(MockTestCase):
    def test_fires_when_a_proxy_reports_the_loss(self):
        server, losses = self.start(override(renew=(200, {"lost": {"revoked": True}}))), []
        lock = self.client(server).lock("a", ttl=1, on_lost=losses.append)
        with self.assertRaisesRegex(redlockd.Lost, "operator"), lock as lease:
            self.assertTrue(lease.lost.wait(20))
            self.assertEqual(lease.valid_for, 0)
            until("the callback", lambda: losses)
        self.assertEqual(len(server.messages("Renew")), 1)

    def test_fires_after_the_host_resumes(self):
        server = self.start()
        with contextlib.suppress(redlockd.Lost), self.client(server).lock("a", ttl=600) as lease:
            # Simulate a suspend: the lease clock jumps ahead, but the system's timers do not.
            with patch.object(clock, "now", lambda now=clock.now: now() + 1_000):
                self.assertTrue(lease.lost.wait(20))

    def test_expiry_is_detected_without_the_background_thread(self):
        server = self.start()
        with contextlib.suppress(redlockd.Lost), self.client(server).lock("a", ttl=60) as lease:
            with patch.object(clock, "now", lambda now=clock.now: now() + 100):
                self.assertFalse(lease.is_valid)
            self.assertFalse(lease.is_valid, "a lost lease must stay lost")


class AcquireRequests(MockTestCase):
    def test_retries_keep_the_request_id_and_increment_the_attempt(self):
        first = self.start(override(acquire=[UNAVAILABLE, (0, b"HTTP/1.1 oops\r\n\r\n"), None]))
        second = self.start(override(acquire=BUSY))
        with self.client(first, second).lock("a"):
            pass
        requests = sorted(
            first.messages("Acquire") + second.messages("Acquire"), key=lambda message: message["attempt"]
        )
        self.assertEqual([message["attempt"] for message in requests], list(range(1, len(requests) + 1)))
        self.assertGreaterEqual(len(requests), 4)
        self.assertEqual(len({message["requestId"] for message in requests}), 1)
        self.assertEqual(len(base64.b64decode(requests[0]["requestId"])), 16)
        with self.client(self.start()).lock("a"):
            pass

    def test_contended_request_is_retried_until_the_wait_ends(self):
        server = self.start(override(acquire=[CONTENDED, CONTENDED, None]))
        with self.client(server).lock("a", wait=20):
            pass
        self.assertEqual([message["attempt"] for message in server.messages("Acquire")], [1, 2, 3])
        server = self.start(override(acquire=CONTENDED))
        with self.assertRaises(redlockd.Contended) as raised:
            self.client(server).lock("a").acquire()
        self.assertEqual((raised.exception.owner, raised.exception.retry_after), ("somebody", 0.01))
        self.assertEqual(len(server.messages("Acquire")), 1)

    def test_options_map_to_request_fields(self):
        kinds = (
            ({}, {}),
            ({"shared": True, "and_": ("b",)}, {"mode": "LOCK_MODE_SHARED", "moreNames": ["b"]}),
            ({"and_": ["b", "c"], "reason": "x"}, {"mode": "LOCK_MODE_ALL", "moreNames": ["b", "c"], "reason": "x"}),
            ({"subtree": True}, {"mode": "LOCK_MODE_ALL", "subtree": True}),
        )
        server = self.start()
        client = self.client(server)
        for options, fields in kinds:
            with self.subTest(options), client.lock("a", **options) as lease:
                request = server.messages("Acquire")[-1]
                self.assertEqual({field: request[field] for field in request.keys() & LOCK_TYPE_FIELDS}, fields)
                self.assertEqual(lease.name, "a")
        with self.assertRaisesRegex(redlockd.Invalid, "list of names"):
            client.lock("a", and_="bc")


class HungProxy(MockTestCase):
    def test_acquire_fails_over(self):
        self.set_call_timeout(0.5)
        silent, other = self.start(lambda call, message: None), self.start()
        with self.client(silent, other).lock("a") as lease:
            self.assertTrue(lease.is_valid)


class Release(MockTestCase):
    def test_starts_at_the_last_renewing_proxy_and_fails_over(self):
        first, second = self.start(override(renew=UNAVAILABLE)), self.start(override(release=UNAVAILABLE))
        with self.client(first, second).lock("a", ttl=1) as lease:
            until("a renewal", lambda: lease._state.proxy == 1)
        until("a release", lambda: first.messages("Release"))
        self.assertEqual(len(second.messages("Release")), 1)
        at = {call: at for call, _, at in first.calls + second.calls if call == "Release"}
        self.assertTrue(at)

    def test_not_held_raises_lost_unless_it_follows_a_retry(self):
        gone = 200, {"outcome": "RELEASE_OUTCOME_NOT_HELD"}
        client = self.client(self.start(override(release=gone)))
        with self.assertRaises(redlockd.Lost), client.lock("a"):
            pass
        # The first attempt may have released the lock.
        client = self.client(self.start(override(release=[UNAVAILABLE, gone])))
        with client.lock("a"):
            pass

    def test_sends_keep_for_unless_the_work_failed(self):
        server = self.start()
        client = self.client(server)
        with client.lock("a", at_most_every=20):
            pass
        with contextlib.suppress(KeyError), client.lock("a", at_most_every=20):
            raise KeyError
        [message, _], [kept, failed] = server.messages("Acquire"), server.messages("Release")
        self.assertEqual((message["mode"], float(message["ttl"][:-1])), ("LOCK_MODE_ALL", 20.22))
        self.assertIn("keepFor", kept)
        self.assertNotIn("keepFor", failed)

    def test_continues_in_the_background_after_its_timeout(self):
        responses = [UNAVAILABLE]
        server = self.start(override(release=responses))
        with patch.object(manager, "RETRY_TIMEOUT", 0):
            lease = self.client(server).lock("a", ttl=120).acquire()
        with self.assertRaisesRegex(redlockd.Unavailable, "no proxy has confirmed"):
            lease.release()
        attempts = len(server.messages("Release"))
        responses[0] = None
        until("another attempt", lambda: len(server.messages("Release")) > attempts)


class Cancellation(MockTestCase):
    def cancel(self, server):
        async def main():
            async def hold():
                async with redlockd.aio.Client(server.url) as client, client.lock("a", wait=600):
                    self.fail("the lock must not be granted")

            task = asyncio.create_task(hold())
            while not server.messages("Acquire"):
                await asyncio.sleep(0.01)
            task.cancel()
            with self.assertRaises(asyncio.CancelledError):
                await task

        asyncio.run(main())

    def test_closes_its_connection(self):
        server = self.start(override(acquire=lambda message: CONTENDED if "abandon" in message else None))
        # The connection must close at once, not when the call times out.
        with patch.object(proxy, "CALL_TIMEOUT", 60):
            self.cancel(server)
        until("the connection to close", lambda: server.messages("gone"))

    def test_releases_a_late_grant(self):
        is_cancelled = threading.Event()

        def acquire(message):
            if "abandon" in message:
                is_cancelled.set()
            self.assertTrue(is_cancelled.wait(20))
            return granted()

        server = self.start(override(acquire=acquire))
        self.cancel(server)
        until("a release", lambda: server.messages("Release"))


class VirtualClientTestCase(TimingTestCase):
    """A synchronous client on the virtual clock, for tests in which a lease expires."""

    def setUp(self):
        super().setUp()
        self.locks = redlockd.Client("first,second")
        self.locks._ensure_engine = lambda: self.engine
        for module in (engine, redlockd.client):
            patch.object(module, "run_blocking", self.run_blocking).start()

    def run_blocking(self, work, *unused):
        return self.scheduler.finish(self.scheduler.spawn(work))


class Outage(VirtualClientTestCase):
    def test_loss_signal_fires_before_expiry_and_is_final(self):
        self.first["Renew"] = self.second["Renew"] = NO_QUORUM
        losses = []
        with self.assertRaisesRegex(redlockd.Lost, "no quorum") as raised:
            with self.locks.lock("a", ttl=3, notice=1, on_lost=losses.append) as lease:
                self.assertTrue(lease.is_valid)
                self.advance(2.5)
                self.assertEqual((lease.lost.is_set(), lease.is_valid, lease.valid_for), (True, False, 0.5))
                # A renewal that was in flight must not revive the lease.
                lease._state.extend(0, clock.now(), clock.now() + 60)
                self.assertFalse(lease.is_valid)
        until("the callback", lambda: losses)
        self.assertIs(losses[0], raised.exception)

    def test_leader_is_signalled_while_its_lease_still_excludes_a_successor(self):
        def work(lease):
            while not lease.lost.is_set():
                self.advance(0.1)
            raise SystemExit(lease.valid_for)

        self.first["Renew"] = self.second["Renew"] = NO_QUORUM
        with self.assertRaises(SystemExit) as raised:
            self.locks.lead("a", work, ttl=3, notice=1)
        self.assertGreater(raised.exception.code, 0.8)

    def test_failed_release_does_not_mask_the_error_of_the_block(self):
        self.first["Release"] = self.second["Release"] = NO_QUORUM
        with self.assertLogs("redlockd", "WARNING") as logs, self.assertRaises(ZeroDivisionError):
            with self.locks.lock("a"):
                1 / 0  # noqa: B018
        self.assertIn("no quorum", logs.output[0])
        with self.assertLogs("redlockd", "WARNING"), self.locks.lock("a"):
            pass
        with self.assertRaises(redlockd.Unavailable):
            self.locks.lock("a").acquire().release()


class Secrets(VirtualClientTestCase):
    def test_never_appear_in_errors_or_logs(self):
        def echo(host, method, message, record=self.respond):
            record(host, method, message)
            secrets = f"{message.get('lockId')} {message.get('requestId')} are wrong\x1b[2J\nno"
            return 0, {"code": "unavailable", "message": secrets}

        log = io.StringIO()
        handler = logging.StreamHandler(log)
        logging.getLogger().addHandler(handler)
        self.addCleanup(logging.getLogger().removeHandler, handler)
        with self.assertRaisesRegex(redlockd.Lost, "are wrong") as lost, self.locks.lock("a", ttl=3) as lease:
            self.respond = echo
            self.advance(2.9)
        texts = [repr(lease), str(vars(lease)), *traceback.format_exception(None, lost.exception, None), log.getvalue()]
        with self.assertRaises(redlockd.Unavailable) as unavailable:
            self.locks.lock("a").acquire()
        texts += [repr(unavailable.exception), str(unavailable.exception)]
        for text in texts:
            self.assertNotIn("rl1_secret", text)
            self.assertNotIn(self.messages("Acquire")[-1]["requestId"], text)
            self.assertNotIn("\x1b", text)
        self.assertIn("*** are wrong\\x1b[2J; no", str(unavailable.exception))


if __name__ == "__main__":
    unittest.main()
