"""The timing rules of docs/design/protocol/clients.md, checked on a virtual clock."""

import math
import unittest
from typing import Any
from unittest.mock import patch

from simulation import MemoryConnection, Reply, VirtualScheduler

from redlockd import Contended, Invalid, Lost, Unavailable, clock, engine
from redlockd.background import Task
from redlockd.config import Address, Credentials, parse
from redlockd.connection import Connection
from redlockd.messages import Message, parse_duration
from redlockd.options import LockRequest
from redlockd.proxy import Proxy
from redlockd.state import LeaseState

GRANTED = {"granted": {"lockId": "rl1_secret", "fencingToken": "7", "validity": "3s"}}
HANG: Reply = 3_600, {}
NO_QUORUM: Reply = 0, {"code": "unavailable", "message": "no quorum"}
CONTENDED: Message = {"contended": {"owner": "other"}}
FREE: Reply = 0, {"free": {}}
#: The end of the short request with which a wait begins.
TRIAL: Reply = 1.5, CONTENDED
HELD_BY_COPY: Message = {"contended": {"heldBySameRequest": True}}
DEFAULTS: dict[str, Reply | list[Reply]] = {
    "Acquire": (0, GRANTED),
    "Renew": (0, {"renewed": {"validity": "3s"}}),
    "Release": (0, {"outcome": "RELEASE_OUTCOME_RELEASED"}),
    "Check": (0, {"status": "SERVING"}),
}


def rejected(field: str, problem: str = "the field is unknown") -> Reply:
    return 0, {"code": "invalid_argument", "message": f"{field}: {problem}"}


class TimingTestCase(unittest.TestCase):
    """Two scripted proxies. A list of replies is used in order, and its last reply repeats."""

    def setUp(self) -> None:
        self.addCleanup(patch.stopall)
        patch.object(engine, "Scheduler", VirtualScheduler).start()
        patch.object(clock, "now", lambda: self.scheduler.now).start()
        patch.object(Connection, "open", self.connect).start()
        self.first, self.second = dict(DEFAULTS), dict(DEFAULTS)
        self.calls: list[tuple[str, str, float, Message]] = []
        self.connections: list[MemoryConnection] = []
        self.loss_times: list[float] = []
        self.engine = engine.Engine(
            lambda scheduler: [Proxy(address, Credentials(), scheduler) for address in parse("first,second")]
        )
        assert isinstance(self.engine.scheduler, VirtualScheduler)
        self.scheduler: VirtualScheduler = self.engine.scheduler
        self.advance = self.scheduler.advance
        self.addCleanup(self.scheduler.cancel_all)

    async def connect(self, address: Address, *unused: object) -> MemoryConnection:
        self.connections.append(MemoryConnection(lambda method, message: self.respond(address.host, method, message)))
        return self.connections[-1]

    def respond(self, host: str, method: str, message: Message) -> Reply:
        self.calls.append((host, method, round(clock.now(), 6), message))
        reply = (self.first if host == "first" else self.second)[method]
        if isinstance(reply, list):
            return reply.pop(0) if len(reply) > 1 else reply[0]
        return reply

    def times(self, host: str, method: str) -> list[float]:
        return [call[2] for call in self.calls if call[:2] == (host, method)]

    def messages(self, method: str) -> list[Message]:
        return [call[3] for call in self.calls if call[1] == method]

    def leader(self) -> str | None:
        return self.scheduler.finish(self.engine.submit(self.engine.manager.leader("a")))

    def start_acquire(self, **options: Any) -> Task[LeaseState]:
        return self.engine.submit(self.engine.acquire(LockRequest("a", ttl=3, **options), self.engine.keep))

    def acquire(self, **options: Any) -> LeaseState:
        state = self.scheduler.finish(self.start_acquire(**options))
        state.add_listener(self, lambda _: self.loss_times.append(round(clock.now(), 6)))
        return state


class Timing(TimingTestCase):
    def test_renewal_starts_a_third_of_the_ttl_after_the_last_one_was_sent(self) -> None:
        self.first["Renew"] = 0.25, {"renewed": {"validity": "3s"}}
        self.acquire()
        self.advance(3.5)
        self.assertEqual(self.times("first", "Renew"), [1, 2, 3])

    def test_shortened_renewals_keep_the_lease(self) -> None:
        self.first["Renew"] = 0, {"renewed": {"validity": "0.5s"}}
        state = self.acquire()
        self.advance(10)
        self.assertIsNone(state.loss)

    def test_failed_renewal_keeps_the_lease_and_is_retried_at_every_proxy(self) -> None:
        self.first["Renew"] = self.second["Renew"] = NO_QUORUM
        state = self.acquire()
        self.advance(1.5)
        self.assertEqual(state.end, 3)
        for host in ("first", "second"):
            self.assertGreaterEqual(len(self.times(host, "Renew")), 2)
        self.second.update(DEFAULTS)
        self.advance(3)
        self.assertIsNone(state.loss)

    def test_hung_proxy_leaves_time_to_renew_at_the_next_one(self) -> None:
        self.first["Renew"] = HANG
        state = self.acquire()
        self.advance(4)
        self.assertIsNone(state.loss)
        self.assertLessEqual(self.times("second", "Renew")[0], 2)

    def test_loss_is_signalled_notice_before_expiry(self) -> None:
        self.first["Renew"] = self.second["Renew"] = HANG
        self.acquire(notice=1)
        self.advance(4)
        self.assertEqual(self.loss_times, [2])

    def test_revocation_is_signalled_immediately(self) -> None:
        self.first["Renew"] = 0, {"lost": {"revoked": True}}
        self.acquire()
        self.advance(4)
        self.assertEqual(self.loss_times, [1])

    def test_acquire_is_retried_until_ten_seconds_after_its_wait(self) -> None:
        self.first["Acquire"] = self.second["Acquire"] = NO_QUORUM
        with self.assertRaisesRegex(Unavailable, "no quorum"):
            self.acquire(wait=5)
        # The client skips the last backoff, which is random and at most one second.
        self.assertTrue(14 <= clock.now() <= 15, clock.now())

    def test_acquire_leaves_a_hung_proxy_and_then_avoids_it(self) -> None:
        self.first["Acquire"] = HANG
        self.acquire()
        self.acquire()
        self.assertEqual(self.times("second", "Acquire"), [2, 2])

    def test_calls_return_to_a_silent_proxy_only_after_it_passes_a_health_check(self) -> None:
        self.first["Get"] = self.first["Check"] = HANG
        self.second["Get"] = FREE
        for _ in range(60):
            self.leader()
            self.advance(1)
        self.assertEqual(self.times("first", "Get"), [0])

        self.first.update(DEFAULTS, Get=FREE)
        self.advance(10)
        self.leader()
        self.assertEqual(self.calls[-1][:2], ("first", "Get"))

    def test_a_proxy_that_responds_with_errors_is_tried_before_a_silent_one(self) -> None:
        self.first["Get"], self.second["Get"] = HANG, NO_QUORUM
        self.assertRaises(Unavailable, self.leader)

        self.calls.clear()
        self.second["Get"] = FREE
        self.leader()
        self.assertEqual(self.times("first", "Get"), [])

    def test_errors_have_the_last_error_of_each_proxy(self) -> None:
        state = self.acquire()
        for method in ("Acquire", "Get", "Renew"):
            self.first[method], self.second[method] = HANG, NO_QUORUM
        with self.assertRaises(Unavailable) as acquire:
            self.acquire()
        with self.assertRaises(Unavailable) as get:
            self.leader()

        for error in (acquire.exception, get.exception, state.loss):
            self.assertIn("http://first: the request timed out", str(error))
            self.assertIn("http://second: no quorum", str(error))

    def test_force_release_is_sent_once_if_it_may_have_run(self) -> None:
        # A proxy without a quorum has answered the first request, so the plain revocation follows.
        for reply, requests in ((HANG, 1), (NO_QUORUM, 2), ((0, None), 1)):
            self.calls.clear()
            self.first["Revoke"] = self.second["Revoke"] = reply
            with self.assertRaises(Unavailable):
                self.scheduler.finish(self.engine.submit(self.engine.manager.force_release("a", "")))
            self.assertEqual(len(self.messages("Revoke")), requests)

    def test_waits_are_short_until_the_lock_is_contended(self) -> None:
        self.first["Acquire"] = 1.5, {"code": "unavailable", "message": "no counter server"}
        self.second["Acquire"] = [TRIAL, (0, GRANTED)]
        self.acquire(wait=60)
        self.assertEqual([parse_duration(each["wait"]) for each in self.messages("Acquire")], [1.5, 1.5, 10])

    def test_waiter_leaves_a_proxy_that_fails_a_health_check(self) -> None:
        self.first["Acquire"], self.first["Check"] = [TRIAL, HANG], HANG
        self.acquire(wait=60)
        self.assertEqual(self.times("first", "Check"), [3.5])
        self.assertEqual(self.times("second", "Acquire"), [5.5])

    def test_waiter_stays_at_a_proxy_that_responds_to_health_checks(self) -> None:
        self.first["Acquire"] = [TRIAL, (5, {"granted": {**GRANTED["granted"], "servedFor": "5s"}})]
        self.acquire(wait=60)
        self.assertEqual(self.times("first", "Check"), [3.5, 5.5])
        self.assertEqual(self.times("second", "Acquire"), [])

    def test_a_wait_does_not_count_towards_the_first_renewal_but_a_slow_attempt_does(self) -> None:
        grant = {**GRANTED["granted"], "servedFor": "5s", "validity": "2.5s"}
        self.first["Acquire"] = [TRIAL, (5, {"granted": grant})]
        self.acquire(wait=60)
        self.advance(0.75)
        self.assertEqual(self.times("first", "Renew"), [7])

    def test_waiter_leaves_a_proxy_without_a_quorum(self) -> None:
        self.first["Acquire"], self.first["Check"] = HANG, (0, {"status": "NOT_SERVING"})
        self.acquire(wait=60)
        self.assertEqual(self.times("second", "Acquire"), [2.25])
        # Only this service's status depends on the quorum.
        self.assertEqual(self.messages("Check"), [{"service": "redlock.v1.LockService"}])

    def test_every_call_avoids_a_proxy_that_responded_unavailable(self) -> None:
        self.first["Acquire"] = NO_QUORUM
        self.second["Get"] = FREE
        self.acquire()
        self.acquire()
        self.leader()
        self.assertEqual([call[0] for call in self.calls], ["first", "second", "second", "second"])

    def test_release_requests_the_remainder_of_at_most_every(self) -> None:
        state = self.acquire(at_most_every=20)
        self.advance(0.5)
        self.engine.release_in_background(state)
        self.advance(0.1)
        self.assertEqual(self.messages("Release")[0]["keepFor"], "19.500000s")

    def test_at_most_every_counts_from_the_arrival_of_the_grant(self) -> None:
        self.first["Acquire"] = 1.5, {"granted": {**GRANTED["granted"], "servedFor": "1s"}}
        self.engine.release_in_background(self.acquire(at_most_every=20, wait=10))
        self.advance(0.1)
        self.assertEqual(self.messages("Release")[0]["keepFor"], "20.000000s")

    def test_at_most_for_signals_and_then_releases(self) -> None:
        state = self.acquire(at_most_for=5, notice=0.5)
        self.advance(10)
        self.assertEqual((self.loss_times, self.times("first", "Release")), ([4.5], [5]))
        self.assertIn("at_most_for", str(state.loss))

    def test_at_most_for_is_signalled_on_time_during_a_hung_renewal(self) -> None:
        self.first["Renew"] = self.second["Renew"] = HANG
        self.acquire(at_most_for=1.5, notice=0.25)
        self.advance(10)
        self.assertEqual((self.loss_times, len(self.messages("Release"))), ([1.25], 1))

    def test_close_signals_and_releases_after_the_notice(self) -> None:
        self.acquire(notice=1)
        self.scheduler.finish(self.engine.close())
        self.assertEqual((self.loss_times, self.times("first", "Release")), ([0], [1]))

    def test_close_leaves_a_running_period_to_its_holder(self) -> None:
        state = self.acquire(notice=1, at_most_every=20)
        self.scheduler.finish(self.engine.close())
        self.assertEqual((self.loss_times, self.messages("Release")), ([0], []))
        self.engine.release_in_background(state)
        self.advance(0.1)
        self.assertEqual(self.messages("Release")[0]["keepFor"], "19.000000s")

    def test_close_ends_when_the_holder_releases(self) -> None:
        state = self.acquire(notice=1.5)
        closing = self.engine.close()
        self.advance(0.25)
        self.engine.release_in_background(state)
        self.scheduler.finish(closing)
        self.assertLess(clock.now(), 0.5)
        self.assertEqual(len(self.messages("Release")), 1)


class ExpiryDuringRelease(TimingTestCase):
    def release_at(self, time: float, delay: float, notice: float = 0.01) -> None:
        """Releases a lease that expires at 3 s, and receives NOT_HELD after `delay` seconds."""
        self.first["Renew"] = self.second["Renew"] = HANG
        self.first["Release"] = delay, {"outcome": "RELEASE_OUTCOME_NOT_HELD"}
        state = self.acquire(notice=notice)
        self.advance(time)
        sending = self.engine.release(state)
        assert sending is not None
        self.scheduler.finish(self.scheduler.spawn(sending))

    def test_expiry_during_the_release_is_not_a_loss(self) -> None:
        self.release_at(2.98, delay=0.04)

    def test_lease_that_is_missing_before_its_expiry_is_lost(self) -> None:
        with self.assertRaisesRegex(Lost, "no longer stored"):
            self.release_at(2.9, delay=0.04)

    def test_lease_that_was_lost_before_the_release_stays_lost(self) -> None:
        with self.assertRaisesRegex(Lost, "no proxy renewed"):
            self.release_at(2.98, delay=0.04, notice=0.5)

    def test_lease_that_expired_before_the_release_is_lost(self) -> None:
        with self.assertRaises(Lost):
            self.release_at(3.5, delay=0)


class LongWaits(TimingTestCase):
    def test_wait_is_sliced_without_pauses_at_one_proxy(self) -> None:
        self.first["Acquire"] = [TRIAL, (10, CONTENDED), (10, CONTENDED), (3.5, CONTENDED)]
        with self.assertRaises(Contended):
            self.acquire(wait=25)
        self.assertEqual(self.times("first", "Acquire"), [0, 1.5, 11.5, 21.5])
        requests = self.messages("Acquire")
        slices = [
            (each["attempt"], parse_duration(each["wait"]), parse_duration(each.get("waited"))) for each in requests
        ]
        self.assertEqual(slices, [(1, 1.5, 0), (2, 10, 1.5), (3, 10, 11.5), (4, 3.5, 21.5)])
        self.assertEqual(len({each["requestId"] for each in requests}), 1)

    def test_further_wait_is_sent_unless_it_is_zero(self) -> None:
        timeout, granted = (10, CONTENDED), (0, GRANTED)
        cases: list[tuple[float, list[Reply], list[tuple[str | None, float]]]] = [
            (0, [granted], [(None, 0)]),
            (1.5, [granted], [(None, 0)]),
            (20, [TRIAL, timeout, granted], [("18.500000s", 0), ("8.500000s", 1.5), (None, 11.5)]),
            (math.inf, [granted], [("315360000.000000s", 0)]),
        ]
        # The leases of earlier cases are still renewed.
        self.first["RenewBatch"] = self.second["RenewBatch"] = 0, {"code": "unimplemented"}
        for wait, replies, expected in cases:
            with self.subTest(wait=wait):
                self.calls.clear()
                self.first["Acquire"] = replies
                self.acquire(wait=wait)
                sent = [
                    (each.get("furtherWait"), parse_duration(each.get("waited"))) for each in self.messages("Acquire")
                ]
                self.assertEqual(sent, expected)


class LongHolds(TimingTestCase):
    def test_rejected_ttl_is_repeated_as_a_hold(self) -> None:
        self.first["Acquire"] = [rejected("ttl", "too long"), (0, GRANTED)]
        state = self.acquire(at_most_every=3_024_000)
        stretched, hold = self.messages("Acquire")
        self.assertNotIn("holdFor", stretched)
        self.assertEqual(
            (hold["mode"], hold["holdFor"], hold["ttl"]), ("LOCK_MODE_HOLD", "3024000.000000s", "3.000000s")
        )
        self.advance(10)
        self.engine.release_in_background(state)
        self.advance(0.1)
        self.assertEqual(self.messages("Release")[0]["keepFor"], "3023990.000000s")

    def test_other_errors_are_unchanged(self) -> None:
        self.first["Acquire"] = [rejected("ttl", "too long"), rejected("hold_for", "above max_hold")]
        with self.assertRaisesRegex(Invalid, "^hold_for: above max_hold$"):
            self.acquire(at_most_every=1e7)
        self.first["Acquire"] = rejected("ttl", "too long")
        with self.assertRaisesRegex(Invalid, "^ttl: too long$"):
            self.acquire()
        self.assertEqual(len(self.messages("Acquire")), 3)


class Cancellation(TimingTestCase):
    def cancel_after_one_second(self, *replies: Reply) -> None:
        self.first["Acquire"] = list(replies)
        task = self.start_acquire(wait=60, shared=True, and_=["b"])
        self.advance(1)
        self.scheduler.cancel(task)

    def test_silent_connection_is_half_closed_and_then_abandoned(self) -> None:
        self.cancel_after_one_second(HANG, (0, GRANTED))
        self.advance(5)
        self.assertEqual((self.connections[0].shut_down_at, self.times("first", "Acquire")), (1, [0, 2]))
        cancelled, abandon = self.messages("Acquire")
        del cancelled["wait"], cancelled["furtherWait"]
        self.assertEqual(abandon, {**cancelled, "attempt": 2, "abandon": True})
        self.assertEqual(len(self.messages("Release")), 1)

    def test_response_makes_the_abandon_request_unnecessary(self) -> None:
        self.cancel_after_one_second((1.5, GRANTED))
        self.advance(5)
        self.assertEqual((self.times("first", "Acquire"), self.times("first", "Release")), ([0], [1.5]))

    def test_late_refusal_by_a_copy_is_abandoned(self) -> None:
        self.cancel_after_one_second((1.5, HELD_BY_COPY), (0, GRANTED))
        self.advance(5)
        self.assertEqual(["abandon" in each for each in self.messages("Acquire")], [False, True])
        self.assertEqual(len(self.messages("Release")), 1)

    def test_refusals_by_copies_are_retried_once(self) -> None:
        self.first["Acquire"] = (0, HELD_BY_COPY)
        with self.assertRaises(Contended):
            self.acquire()
        self.advance(30)
        self.assertEqual(["abandon" in each for each in self.messages("Acquire")], [False, False, True, True])

    def test_grant_after_the_abandon_request_is_released(self) -> None:
        self.cancel_after_one_second((3, GRANTED), (0, CONTENDED))
        self.advance(30)
        self.assertEqual(["abandon" in each for each in self.messages("Acquire")], [False, True])
        self.assertEqual(self.times("first", "Release"), [3])

    def test_close_sends_the_abandon_request_at_once(self) -> None:
        self.cancel_after_one_second(HANG)
        self.scheduler.finish(self.engine.close())
        self.assertLess(self.times("first", "Acquire")[1], 1.1)
        self.assertLess(clock.now(), 3.1)

    def test_giving_up_abandons_attempts_with_unknown_results(self) -> None:
        self.first["Acquire"], self.second["Acquire"] = [(0, None), (0, GRANTED)], (0, CONTENDED)
        with self.assertRaises(Contended):
            self.acquire()
        self.advance(1)
        sent = [(host, method, "abandon" in message) for host, method, _, message in self.calls]
        self.assertEqual(
            sent,
            [
                ("first", "Acquire", False),
                ("second", "Acquire", False),
                ("first", "Acquire", True),
                ("first", "Release", False),
            ],
        )

    def test_successful_acquire_is_never_abandoned(self) -> None:
        self.first["Acquire"] = HANG
        self.acquire()
        self.advance(30)
        self.assertEqual(len(self.messages("Acquire")), 2)
