"""Batch renewal, checked on a virtual clock."""

import itertools
import json
import random
import threading
import unittest
from typing import Any
from unittest.mock import patch

import test_timing
from simulation import Reply
from test_timing import HANG, NO_QUORUM

from redlockd import Error, Invalid, NotAllowed, Unavailable, clock, renewals
from redlockd.config import Credentials, parse
from redlockd.messages import Message, encode
from redlockd.options import LockRequest
from redlockd.proxy import Proxy
from redlockd.response import Response
from redlockd.state import LeaseState

RENEWED: Message = {"renewed": {"validity": "3s"}}
FAILED: Message = {"failed": {"code": 14, "message": "no quorum"}}
UNIMPLEMENTED: Reply = 0, {"code": "unimplemented"}


def results(*entries: Any, delay: float = 0) -> Reply:
    return delay, {"results": list(entries)}


class BatchTestCase(test_timing.TimingTestCase):
    """Two scripted proxies, which renew every lease of a batch unless a reply is scripted."""

    def setUp(self) -> None:
        super().setUp()
        self.numbers = itertools.count()
        self.errors: list[tuple[str, Error]] = []
        patch.object(renewals, "report_renewal_error", lambda _, name, error: self.errors.append((name, error))).start()

    def respond(self, host: str, method: str, message: Message) -> Reply:
        if method == "RenewBatch" and method not in (self.first if host == "first" else self.second):
            self.calls.append((host, method, round(clock.now(), 6), message))
            return results(*({"renewed": {"validity": each["ttl"]}} for each in message["renewals"]))
        return super().respond(host, method, message)

    def hold(self, ttl: float = 3, proxy: int = 0, padding: str = "", **options: Any) -> LeaseState:
        """Adds a lease that was granted just now. Leases are named "0", "1" and so on."""
        request, now = LockRequest(str(next(self.numbers)), ttl=ttl, **options), clock.now()
        state = LeaseState(request, [now + ttl, now, proxy, 0.0], granted=now)
        state.lock_id, state.holder = f"secret-{state.name}{padding}", threading.current_thread()
        state.add_listener(self, lambda _: self.loss_times.append(round(clock.now(), 6)))
        self.engine.keep(state)
        return state

    def renewals(self) -> list[tuple[str, float, str]]:
        """Returns the proxy, the time and the lease names of each Renew and RenewBatch call."""
        return [
            (host, time, " ".join(each["lockId"][len("secret-") :] for each in message.get("renewals", [message])))
            for host, method, time, message in self.calls
            if method.startswith("Renew")
        ]


class Grouping(BatchTestCase):
    def test_lease_joins_within_a_twelfth_of_its_own_ttl(self) -> None:
        self.hold()
        self.hold(ttl=3.9)  # Due at 1.3, and may be 0.325 early.
        self.advance(0.24)
        self.hold()
        self.advance(0.02)
        self.hold()
        self.advance(1.2)
        self.assertEqual(self.renewals(), [("first", 1, "0 1 2"), ("first", 1.26, "3")])
        self.assertEqual(self.messages("Renew"), [{"lockId": "secret-3", "ttl": "3.000000s"}])

    def test_each_proxy_gets_its_own_batch(self) -> None:
        for proxy in (0, 1, 0, 1):
            self.hold(proxy=proxy)
        self.advance(1.5)
        self.assertEqual(self.renewals(), [("first", 1, "0 2"), ("second", 1, "1 3")])

    def test_batches_are_split_by_count(self) -> None:
        for _ in range(600):
            self.hold()
        self.advance(1.5)
        self.assertEqual([len(each["renewals"]) for each in self.messages("RenewBatch")], [256, 256, 88])
        self.assertEqual(self.times("first", "RenewBatch"), [1, 1, 1])

    def test_batches_are_split_by_encoded_size(self) -> None:
        generator = random.Random(1)
        states = [self.hold(padding=generator.choice('x"é') * generator.randrange(4_000)) for _ in range(100)]
        states += [self.hold(padding="x" * length) for length in (29_960, 29_960, 61_000)]
        self.advance(1.5)
        self.assertTrue(50_000 < max(len(encode(each)) for each in self.messages("RenewBatch")) <= 60_000)
        self.assertEqual({state.renewed for state in states}, {1})

    def test_no_renewal_is_late_or_too_early(self) -> None:
        generator, states = random.Random(2), {}
        self.first["Renew"] = 0, {"renewed": {"validity": "30s"}}
        for _ in range(200):
            state = self.hold(ttl=generator.uniform(1, 12))
            states[state.name] = state.ttl, [clock.now()]
            self.advance(generator.uniform(0, 0.03))
        self.advance(12)
        for _, time, names in self.renewals():
            for name in names.split():
                states[name][1].append(time)
        for ttl, times in states.values():
            self.assertLessEqual(clock.now() - times[-1], ttl / 3 + 1e-5)
            for earlier, later in itertools.pairwise(times):
                self.assertTrue(ttl / 4 - 1e-5 <= later - earlier <= ttl / 3 + 1e-5, (ttl, times))

    def test_evenly_spread_leases_share_few_calls(self) -> None:
        for _ in range(1_000):
            self.hold(ttl=10)
            self.advance(1 / 300)
        self.advance(9.9)
        self.assertLessEqual(len(self.renewals()), 15)
        self.assertEqual(self.loss_times, [])

    def test_leases_return_to_their_rhythm_after_an_outage(self) -> None:
        self.hold()
        self.advance(0.5)
        self.hold()
        self.first["Renew"] = self.second["Renew"] = NO_QUORUM
        self.advance(1.1)
        self.first["Renew"] = self.second["Renew"] = 0, RENEWED
        self.advance(3.1)
        later = [(time, names) for _, time, names in self.renewals() if time > 2.9]
        self.assertEqual(later, [(3, "0"), (3.5, "1"), (4, "0"), (4.5, "1")])

    def test_downgrade_postpones_the_regular_renewal(self) -> None:
        state, _ = self.hold(), self.hold()
        self.advance(0.5)
        self.scheduler.finish(self.engine.submit(self.engine.manager.downgrade(state)))
        self.advance(1.2)
        self.assertEqual(self.renewals(), [("first", 0.5, "0"), ("first", 1, "1"), ("first", 1.5, "0")])

    def test_lease_near_at_most_for_does_not_shorten_the_batch(self) -> None:
        self.first["RenewBatch"] = results(RENEWED, RENEWED, delay=0.1)
        self.hold(), self.hold(), self.hold(at_most_for=1.26, notice=0.25)
        self.advance(1.5)
        self.assertEqual(sorted(self.renewals()), [("first", 1, "0 1"), ("first", 1, "2")])
        self.assertEqual((self.errors, self.loss_times), ([], [1.01]))


class Results(BatchTestCase):
    def test_each_lease_gets_its_own_result(self) -> None:
        served = {"renewed": {"validity": "3s", "servedFor": "0.0625s"}}
        self.first["RenewBatch"] = results(served, {"lost": {"revoked": True}}, FAILED, RENEWED, delay=0.125)
        states = [self.hold() for _ in range(4)]
        self.advance(1.5)
        self.assertEqual([state.end for state in states], [4.0625, 1, 4.125, 4])
        self.assertEqual(self.loss_times, [1.125])
        self.assertIn("revoked", str(states[1].loss))
        self.assertEqual([(name, str(error)) for name, error in self.errors], [("2", "http://first: no quorum")])
        del self.first["RenewBatch"]
        self.advance(1)
        self.assertEqual(self.renewals()[1:], [("second", 1.125, "2"), ("first", 2, "0 3"), ("second", 2, "2")])

    def test_failed_entries_become_the_errors_of_single_calls(self) -> None:
        self.first["RenewBatch"] = results(
            {"failed": {"code": 3, "message": "bad secret-0"}},
            {"failed": {"code": 7}},
            {"failed": {"code": 8, "retryAfter": "0.25s"}},
        )
        self.hold(), self.hold(), self.hold()
        self.advance(1.5)
        invalid, denied, busy = (error for _, error in self.errors)
        self.assertEqual((type(invalid), str(invalid), type(denied)), (Invalid, "bad ***", NotAllowed))
        assert isinstance(busy, Unavailable)
        self.assertEqual(busy.retry_after, 0.25)

    def test_proxy_is_avoided_if_every_entry_is_unavailable(self) -> None:
        self.first["RenewBatch"] = results(FAILED, FAILED)
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertTrue(self.engine.manager.proxies[0].is_avoided)

    def test_error_of_the_call_contains_no_lock_id(self) -> None:
        self.first["RenewBatch"] = 0, {"code": "internal", "message": "secret-0 and secret-1"}
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertEqual([str(error) for _, error in self.errors], ["http://first: *** and ***"] * 2)

    def test_hung_batch_uses_the_shortest_timeout_and_fails_over(self) -> None:
        self.first["RenewBatch"] = HANG
        self.hold(notice=0.5), self.hold(ttl=3.75)
        self.advance(2.7)
        expected = [("first", 1, "0 1"), ("second", 1.5, "0 1"), ("second", 2, "0"), ("second", 2.5, "1")]
        self.assertEqual((self.renewals(), len(self.errors)), (expected, 2))

    def test_losses_are_signalled_on_time_if_every_proxy_hangs(self) -> None:
        self.first["RenewBatch"] = self.second["RenewBatch"] = self.first["Renew"] = self.second["Renew"] = HANG
        self.hold(notice=1), self.hold(notice=0.5)
        self.advance(4)
        self.assertEqual(self.loss_times, [2, 2.5])

    def test_failed_or_malformed_batch_is_one_failed_attempt(self) -> None:
        invalid = {"renewed": {"validity": "-1s"}}
        malformed = [results(RENEWED), results(*[RENEWED] * 3), results(RENEWED, {}), results(RENEWED, invalid)]
        reply: Reply
        for reply in (NO_QUORUM, (0, None), (0, {}), (0, {"results": "ab"}), *malformed):
            with self.subTest(reply):
                self.first["RenewBatch"], self.errors = reply, []
                states = self.hold(), self.hold()
                self.advance(1.5)
                self.assertEqual(([state.proxy for state in states], len(self.errors)), ([1, 1], 2))
                for state in states:
                    self.engine.forget(state)
                self.advance(6)

    def test_random_results_are_either_applied_or_retried(self) -> None:
        generator = random.Random(3)

        def value(depth: int) -> Any:
            if depth and generator.random() < 0.8:
                keys = ("renewed", "lost", "failed") if depth == 2 else ("code", "message", "retryAfter", "servedFor")
                return {generator.choice(keys): value(depth - 1)}
            return generator.choice([None, 14, 1e999, True, "failed", "1s", "nans", [], ["failed"], {}])

        unexpected = patch.object(renewals._log, "exception").start()
        for _ in range(200):
            self.first["RenewBatch"] = results(value(2), value(2))
            states = self.hold(), self.hold()
            self.advance(1.01)
            for state in states:
                self.assertTrue(state.loss or clock.now() - state.renewed < 0.02, self.first["RenewBatch"])
                self.engine.forget(state)
        unexpected.assert_not_called()

    def test_lease_that_ends_during_a_batch_stays_ended(self) -> None:
        self.first["RenewBatch"] = results(RENEWED, FAILED, RENEWED, delay=0.25)
        *released, held = (self.hold() for _ in range(3))
        self.advance(1.1)
        for state in released:
            self.engine.release_in_background(state)
        self.advance(1.4)
        self.assertEqual(self.renewals(), [("first", 1, "0 1 2"), ("first", 2, "2")])
        self.assertEqual(([state.end for state in released], held.loss, self.errors), ([3, 3], None, []))


class Repetition(BatchTestCase):
    def test_batch_that_renews_nothing_is_repeated_at_the_next_proxy(self) -> None:
        reply: Reply
        for reply in (NO_QUORUM, (0, None), results(FAILED, FAILED)):
            with self.subTest(reply):
                self.first["RenewBatch"], self.errors, self.calls = reply, [], []
                states, due = (self.hold(), self.hold()), round(clock.now() + 1, 6)
                self.advance(1.5)
                for state in states:
                    self.engine.forget(state)
                self.advance(6)
                calls = [call[:3] for call in self.calls if call[1] != "Check"]
                self.assertEqual(calls, [("first", "RenewBatch", due), ("second", "RenewBatch", due)])
                self.assertEqual(([state.proxy for state in states], len(self.errors)), ([1, 1], 2))

    def test_single_calls_follow_the_second_failure(self) -> None:
        self.first["RenewBatch"] = self.second["RenewBatch"] = NO_QUORUM
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertEqual(self.renewals()[:2], [("first", 1, "0 1"), ("second", 1, "0 1")])
        self.assertEqual((len(self.renewals()), len(self.times("first", "Renew")), len(self.errors)), (4, 2, 4))

    def test_single_calls_skip_both_failed_proxies(self) -> None:
        self.engine.manager.proxies.append(Proxy(parse("third")[0], Credentials(), self.scheduler))
        # A malformed response is a failure that does not make other calls avoid the proxy.
        self.first["RenewBatch"] = self.second["RenewBatch"] = results()
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertEqual(self.renewals()[1:], [("second", 1, "0 1"), ("third", 1, "0"), ("third", 1, "1")])

    def test_batch_is_not_repeated_at_the_only_proxy(self) -> None:
        del self.engine.manager.proxies[1]
        self.first["RenewBatch"] = NO_QUORUM
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertEqual([call[1] for call in self.calls], ["RenewBatch", "Renew", "Renew"])

    def test_proxy_that_rejects_the_repetition_gets_single_calls_at_once(self) -> None:
        self.first["RenewBatch"], self.second["RenewBatch"] = NO_QUORUM, UNIMPLEMENTED
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertEqual(self.renewals()[1:], [("second", 1, "0 1"), ("second", 1, "0"), ("second", 1, "1")])
        self.assertEqual(len(self.errors), 2)
        self.advance(6)
        self.hold(), self.hold()
        self.advance(1.5)
        self.assertEqual((self.times("first", "RenewBatch"), self.times("second", "RenewBatch")), ([1, 8.5], [1]))

    def test_repetition_omits_released_and_ending_leases(self) -> None:
        self.first["RenewBatch"] = 0.5, NO_QUORUM[1]
        self.second["RenewBatch"] = results(RENEWED, RENEWED, delay=0.25)
        self.second["Renew"] = HANG
        self.hold(), self.hold(), self.hold(at_most_for=1.95, notice=0.25)
        released = self.hold()
        self.advance(1.1)
        self.engine.release_in_background(released)
        self.advance(0.8)
        self.assertEqual(sorted(self.renewals()[1:]), [("second", 1.5, "0 1"), ("second", 1.5, "2")])
        self.assertEqual(self.loss_times, [1.7])


class Fallback(BatchTestCase):
    def test_rejection_pauses_batches_for_a_minute(self) -> None:
        self.first["RenewBatch"] = UNIMPLEMENTED
        self.hold(), self.hold()
        self.advance(60.5)
        self.assertEqual(self.renewals()[:3], [("first", 1, "0 1"), ("first", 1, "0"), ("first", 1, "1")])
        del self.first["RenewBatch"]
        self.advance(2)
        self.assertEqual(self.times("first", "RenewBatch"), [1, 61, 62])
        self.assertEqual((len(self.times("first", "Renew")), self.errors), (120, []))

    def test_rejection_by_a_gateway_is_not_a_failure(self) -> None:
        for status, body in itertools.product((400, 403, 404, 405, 413, 501), ("<html>", json.dumps({"code": "x"}))):
            with self.subTest(status=status, body=body):
                self.first["RenewBatch"] = 0, Response(status, "", body.encode(), False)
                self.calls.clear()
                states = self.hold(), self.hold()
                self.advance(1.5)
                methods = [call[:2] for call in self.calls]
                self.assertEqual(methods, [("first", "RenewBatch"), ("first", "Renew"), ("first", "Renew")])
                self.assertEqual((self.errors, self.engine.manager.proxies[0].is_avoided), ([], False))
                for state in states:
                    self.engine.forget(state)
                self.advance(60)


if __name__ == "__main__":
    unittest.main()
