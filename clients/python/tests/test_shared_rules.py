"""The rules that all clients share. The conformance suite runs only the asyncio client."""

import asyncio
import contextlib
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from mock_case import MockTestCase, override
from mock_proxy import lock_service, until

import redlockd
from redlockd import proxy
from redlockd.testing import FakeService

NOT_HELD = 200, {"outcome": "RELEASE_OUTCOME_NOT_HELD"}


class ServiceTestCase(MockTestCase):
    def setUp(self):
        super().setUp()
        self.service = FakeService()
        self.locks, self.rival = self.enterContext(self.service.client()), self.enterContext(self.service.client())


class ReleaseFindsTheLockGone(MockTestCase):
    def test_every_way_to_release_reports_the_loss(self):
        locks = self.client(self.start(override(release=NOT_HELD)))
        self.assertRaises(redlockd.Lost, locks.try_lock("a").release)
        self.assertRaises(redlockd.Lost, locks.locked("a")(int))
        with self.assertRaises(redlockd.Lost), locks.try_lock("a"):
            pass
        with self.assertRaises(redlockd.Lost), contextlib.ExitStack() as stack:
            stack.enter_context(locks.lock("a"))

    def test_exception_of_the_work_takes_precedence(self):
        locks = self.client(self.start(override(release=NOT_HELD)))
        with self.assertRaises(KeyError), locks.lock("a"):
            raise KeyError
        with self.assertLogs("redlockd", "WARNING"), self.assertRaises(SystemExit), locks.lock("a"):
            sys.exit(0)


class Reentry(ServiceTestCase):
    def test_shared_request_joins_an_exclusive_or_downgraded_lease(self):
        reader = self.locks.lock("a", shared=True, reentrant=True)
        with self.locks.lock("a", reentrant=True) as outer:
            with reader as inner:
                self.assertEqual(inner.token, outer.token)
                self.assertIsNone(self.rival.try_lock("a", shared=True))
            outer.downgrade()
            with reader as inner:
                self.assertEqual(inner.token, outer.token)

    def test_lease_with_two_handles_cannot_be_changed(self):
        lock = self.locks.lock("a", reentrant=True)
        with lock as outer:
            with lock as inner:
                for change in (inner.downgrade, inner.detach, outer.downgrade, outer.detach):
                    self.assertRaisesRegex(redlockd.Invalid, "reentrant", change)
            self.assertIsNone(self.rival.try_lock("a", shared=True))
            outer.downgrade()
            self.assertIsNotNone(self.rival.try_lock("a", shared=True))


class Lead(ServiceTestCase):
    def lead(self, lost_name, error):
        """Returns the number of terms of a leader whose first term loses a lock and then fails."""

        def work(lease):
            terms.append(lease)
            if len(terms) == 1:
                with self.locks.lock("other"):
                    self.service.lose(lost_name)
                    if error:
                        raise error

        terms = []
        self.locks.lead("a", work)
        return len(terms)

    def test_competes_again_however_the_work_reports_its_loss(self):
        for error in (None, OSError(), redlockd.Lost("a", "raised by the work"), redlockd.Unavailable("")):
            self.assertEqual(self.lead("a", error), 2)

    def test_competes_again_after_a_timeout_of_the_work(self):
        self.assertEqual(self.lead("a", TimeoutError("timed out")), 2)

    def test_ends_with_any_error_while_its_lease_is_valid(self):
        self.assertRaisesRegex(redlockd.Lost, "other", self.lead, "other", None)
        self.assertRaises(OSError, self.lead, "other", OSError())

    def test_ends_with_a_request_to_exit_after_a_loss(self):
        for error in (SystemExit(), SystemExit(0), SystemExit(1), KeyboardInterrupt()):
            self.assertRaises(type(error), self.lead, "a", error)

    def test_ends_at_close_even_if_the_client_is_reopened(self):
        def work(lease):
            self.locks.close()
            self.assertIsNone(self.locks.leader("a"))

        self.assertRaisesRegex(redlockd.Unavailable, "closed", self.locks.lead, "a", work)

    def test_cancellation_ends_it_even_if_the_work_replaces_the_error(self):
        async def work(lease):
            self.service.lose("a")
            asyncio.current_task().cancel()
            try:
                await asyncio.sleep(60)
            finally:
                raise KeyError

        async def main():
            async with self.service.aio_client() as locks:
                await asyncio.create_task(locks.lead("a", work))

        self.assertRaises(KeyError, asyncio.run, main())


class Backlog(MockTestCase):
    """The proxy responds to no other call until it has received a renewal of the lease."""

    BACKLOG = 40

    def setUp(self):
        def handler(call, message):
            if call.startswith("Renew") and not message.get("downgrade"):
                if self.is_blocking:
                    self.renewed.set()
            elif self.is_blocking:
                self.renewed.wait(60)
            return lock_service(call, message)

        self.is_blocking, self.renewed = False, threading.Event()
        self.set_call_timeout(120)
        self.enterContext(patch.object(proxy, "_call_limit", lambda: 32))
        self.server = self.start(handler)
        self.locks = self.client(self.server)
        self.addCleanup(self.renewed.set)

    def test_acquires_of_other_threads(self):
        with self.locks.lock("a", ttl=6), ThreadPoolExecutor(self.BACKLOG) as pool:
            self.is_blocking = True
            for number in range(self.BACKLOG):
                pool.submit(self.locks.try_lock, str(number), ttl=300)
            self.assertTrue(self.renewed.wait(20))

    def test_background_releases(self):
        others = [self.locks.try_lock(str(number), ttl=300) for number in range(self.BACKLOG)]
        with self.locks.lock("a", ttl=6):
            self.is_blocking = True
            for other in others:
                other._abandon()
            self.assertTrue(self.renewed.wait(20))
        until("all releases", lambda: len(self.server.messages("Release")) == self.BACKLOG + 1)


if __name__ == "__main__":
    unittest.main()
