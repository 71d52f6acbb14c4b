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

    def test_values_that_a_proxy_cannot_parse_are_rejected_before_a_request(self) -> None:
        for name, options, field in (
            ("a\ud800", {}, "name"),
            ("a", {"and_": ["b", "\udcff"]}, "and_"),
            ("a", {"and_": [7]}, "and_"),
            ("a", {"owner": "\udcff"}, "owner"),
            ("a", {"owner": 7}, "owner"),
            ("a", {"reason": "\udcff"}, "reason"),
            ("a", {"reason": b"bytes"}, "reason"),
            ("//a", {"subtree": 1}, "subtree"),
            ("a", {"slots": 2**32}, "slots"),
            ("a", {"ttl": 1e12}, "ttl"),
            ("a", {"at_most_every": 1e12}, "at_most_every"),
        ):
            for client in (FakeService().client(), FakeService().aio_client()):
                with self.subTest(name=name, options=options), self.assertRaisesRegex(redlockd.Invalid, field):
                    client.lock(name, **options)

    def test_text_beyond_ascii_and_very_long_local_limits_are_accepted(self) -> None:
        with FakeService().client() as client:
            with client.lock("é🔒", and_=["ü"], owner="é", reason="🔒", wait=1e12, at_most_for=1e12) as lease:
                self.assertTrue(lease.is_valid)
