"""The errors for common mistakes name their remedy."""

import unittest

import redlockd
from redlockd.testing import FakeService


class MistakeTest(unittest.TestCase):
    def test_locked_without_a_name_fails_at_the_call(self) -> None:
        for locked in (redlockd.locked, redlockd.aio.locked):
            with self.assertRaisesRegex(TypeError, "pass a lock name"):
                locked(lambda order: order)(42)

    def test_a_long_ttl_points_to_at_most_for(self) -> None:
        with FakeService().client() as client, self.assertRaisesRegex(redlockd.Invalid, "max_ttl.*at_most_for"):
            client.try_lock("a", ttl=3600)
