"""The batch rules for acquires and releases, checked on a virtual clock."""

import json
import unittest
from typing import Any
from unittest.mock import patch

from simulation import MemoryConnection, Reply
from test_timing import CONTENDED, GRANTED, HANG, NO_QUORUM, TimingTestCase

from redlockd import Contended, Error, Invalid, Lost, NotAllowed, Unavailable, clock
from redlockd.background import Task
from redlockd.config import Address, Credentials
from redlockd.connection import Connection
from redlockd.coroutines import Wait
from redlockd.messages import Message, encode
from redlockd.options import LockRequest
from redlockd.response import Response
from redlockd.state import LeaseState

RELEASED: Message = {"release": {"outcome": "RELEASE_OUTCOME_RELEASED"}}
NOT_HELD: Message = {"outcome": "RELEASE_OUTCOME_NOT_HELD"}


def granted(name: str) -> Message:
    return {"acquire": {"granted": {"lockId": f"id-{name}", "fencingToken": "7", "validity": "300s"}}}


def failed(code: int, message: str = "failed", **fields: str) -> Message:
    return {"failed": {"code": code, "message": message, **fields}}


def results(*entries: Any, delay: float = 0) -> Reply:
    return delay, {"results": list(entries)}


def error_page(status: int, body: Message | None = None) -> Reply:
    return 0, Response(status, "application/json", json.dumps(body).encode() if body else b"<html>", False)


def mixed_groups(prefixes: str) -> Reply:
    detail = {"type": "google.rpc.ErrorInfo", "debug": {"reason": "MIXED_GROUPS", "metadata": {"prefixes": prefixes}}}
    return error_page(400, {"code": "failed_precondition", "details": [detail]})


class CallBatchTestCase(TimingTestCase):
    """Two scripted proxies, at which every call of a batch succeeds unless a reply is scripted."""

    def setUp(self) -> None:
        super().setUp()
        for replies in (self.first, self.second):
            replies["Acquire"] = 0, {"granted": {**GRANTED["granted"], "validity": "300s"}}
        #: The replies to the next batches.
        self.script: list[Reply] = []

    def respond(self, host: str, method: str, message: Message) -> Reply:
        if method != "CallBatch":
            return super().respond(host, method, message)
        self.calls.append((host, method, round(clock.now(), 6), message))
        if self.script:
            return self.script.pop(0)
        return results(
            *(granted(call["acquire"]["name"]) if "acquire" in call else RELEASED for call in message["calls"])
        )

    def start(self, *names: str, **options: Any) -> list[Task[LeaseState]]:
        requests = [LockRequest(name, **{"ttl": 300, **options}) for name in names]
        return [self.engine.submit(self.engine.acquire(request, self.engine.keep)) for request in requests]

    def start_releases(self, *leases: LeaseState) -> list[Task[None]]:
        return [self.scheduler.spawn(sending) for lease in leases if (sending := self.engine.release(lease))]

    def hold(self, *names: str, **options: Any) -> list[LeaseState]:
        return [self.scheduler.finish(task) for task in self.start(*names, **options)]

    def outcomes(self, tasks: list[Task[Any]]) -> list[Any]:
        """Returns the result or the error of each task."""
        outcomes = []
        for task in tasks:
            try:
                outcomes.append(self.scheduler.finish(task))
            except Error as error:
                outcomes.append(error)
        return outcomes

    def batches(self) -> list[list[str]]:
        """Returns the name of each acquire and the lock ID of each release, by batch."""
        return [
            [call["acquire"]["name"] if "acquire" in call else call["release"]["lockId"] for call in message["calls"]]
            for message in self.messages("CallBatch")
        ]

    def single_acquires(self) -> list[tuple[str, int, bool]]:
        return [(each["name"], each["attempt"], "abandon" in each) for each in self.messages("Acquire")]


class Forming(CallBatchTestCase):
    def test_simultaneous_calls_share_a_request_without_a_timer(self) -> None:
        leases = self.hold("a", "b", "c")
        self.assertEqual(self.outcomes(self.start_releases(*leases)), [None] * 3)
        self.assertEqual(self.batches(), [["a", "b", "c"], ["id-a", "id-b", "id-c"]])
        self.assertEqual([call[1:3] for call in self.calls], [("CallBatch", 0)] * 2)

    def test_lone_call_is_sent_singly_and_at_once(self) -> None:
        self.outcomes(self.start_releases(*self.hold("a")))
        self.assertEqual([call[1:3] for call in self.calls], [("Acquire", 0), ("Release", 0)])

    def test_slow_release_does_not_delay_acquires(self) -> None:
        [lease] = self.hold("a")
        self.first["Release"] = 1.5, RELEASED["release"]
        self.start_releases(lease)
        self.hold("b", "c")
        self.assertEqual((self.batches(), clock.now()), ([["b", "c"]], 0))

    def test_batch_does_not_wait_for_an_earlier_one(self) -> None:
        self.script = [HANG]
        self.start("a", "b")
        self.advance(0.5)
        self.hold("c", "d")
        self.assertEqual(clock.now(), 0.5)

    def test_batch_has_at_most_256_calls(self) -> None:
        self.hold(*map(str, range(300)), owner="")
        self.assertEqual([len(batch) for batch in self.batches()], [256, 44])

    def test_batch_fits_in_the_size_limit_of_a_request(self) -> None:
        self.hold(*(f"{number}{'é' * 250}" for number in range(100)))
        self.assertEqual(sum(map(len, self.batches())), 100)
        self.assertLessEqual(max(len(encode(message)) for message in self.messages("CallBatch")), 60_000)


class Results(CallBatchTestCase):
    def test_each_call_keeps_its_own_result(self) -> None:
        self.script = [results(granted("a"), {"acquire": CONTENDED}, failed(7), failed(3), failed(14))]
        outcomes = self.outcomes(self.start(*"abcde"))
        self.assertEqual([type(each) for each in outcomes], [LeaseState, Contended, NotAllowed, Invalid, LeaseState])
        self.assertEqual((outcomes[0].lock_id, outcomes[4].proxy), ("id-a", 1))

    def test_lease_counts_from_before_its_batch_was_sent(self) -> None:
        self.script = [results(granted("a"), granted("b"), delay=1.5)]
        self.assertEqual([lease.end for lease in self.hold("a", "b")], [300, 300])

    def test_rejected_ttl_becomes_a_long_hold(self) -> None:
        self.script = [results(failed(3, field="ttl"), granted("b"))]
        self.hold("a", "b", at_most_every=86_400)
        self.assertIn("holdFor", self.messages("Acquire")[0])

    def test_only_a_release_that_may_have_run_excuses_a_missing_lease(self) -> None:
        leases = self.hold("a", "b")
        self.script = [results(failed(8), failed(4)), results({"release": NOT_HELD}, {"release": NOT_HELD})]
        self.assertEqual([type(each) for each in self.outcomes(self.start_releases(*leases))], [Lost, type(None)])

    def test_results_survive_a_token_file_that_is_being_replaced(self) -> None:
        leases = self.hold("a", "b")
        self.script = [results(RELEASED, failed(7), delay=1)]
        self.first["Release"] = self.second["Release"] = 0, NOT_HELD
        releases = self.start_releases(*leases)
        self.advance(0.5)
        with patch.object(Credentials, "token", side_effect=Unavailable("the token file is empty")):
            self.advance(1)
        self.assertEqual([type(each) for each in self.outcomes(releases)], [type(None), NotAllowed])

    def test_errors_contain_no_secrets(self) -> None:
        leases = self.hold("a", "b")
        self.script = [error_page(401, {"code": "unauthenticated", "message": "id-a id-b"})]
        self.assertEqual([str(each) for each in self.outcomes(self.start_releases(*leases))], ["*** ***"] * 2)

    def test_malformed_response_moves_the_calls_to_the_next_proxy(self) -> None:
        malformed: list[Any] = [[], [RELEASED], [{"acquire": 1}], [None], [{"mustQueue": {}}]]
        for entries in malformed:
            with self.subTest(entries):
                self.script = [results(granted("a"), *entries)]
                self.assertEqual([lease.proxy for lease in self.hold("a", "b")], [1, 1])
                self.advance(10)


class Waiting(CallBatchTestCase):
    def test_held_lock_is_awaited_outside_the_batch(self) -> None:
        self.script = [results({"mustQueue": {}}, granted("b"), {"mustQueue": {}}, delay=0.25)]
        self.first["Acquire"] = 1, GRANTED
        waiter, free, _ = self.start("a", "b", "c", wait=60)
        self.scheduler.finish(free)
        self.assertEqual(clock.now(), 0.25)

        self.assertEqual(self.scheduler.finish(waiter).proxy, 0)
        self.assertEqual(self.single_acquires(), [("a", 2, False), ("c", 2, False)])
        self.assertEqual(self.messages("Acquire")[0]["waited"], "0.250000s")

    def test_wait_that_ends_in_its_batch_reports_the_holder(self) -> None:
        self.script = [results({"mustQueue": {}}, granted("b"), delay=0.25)]
        self.first["Acquire"] = 0, CONTENDED
        contended, _ = self.outcomes(self.start("a", "b", wait=0.1))
        self.assertEqual((contended.owner, clock.now()), ("other", 0.25))


class Rejection(CallBatchTestCase):
    def test_rejected_method_is_replaced_by_single_calls_for_a_minute(self) -> None:
        for reply in (error_page(403), error_page(404), error_page(413), (0, {"code": "unimplemented"})):
            with self.subTest(reply):
                self.calls.clear()
                self.script = [reply]
                self.assertEqual([lease.proxy for lease in self.hold("a", "b")], [0, 0])
                self.advance(59)
                self.hold("c", "d")
                self.advance(1)
                self.outcomes(self.start_releases(*self.hold("e", "f")))
                self.assertEqual(self.batches(), [["a", "b"], ["e", "f"], ["id-e", "id-f"]])
                self.assertEqual(self.single_acquires(), [(name, 1, False) for name in "abcd"])
                for lease in list(self.engine.leases):
                    self.engine.forget(lease)

    def test_each_routing_prefix_gets_its_own_batches(self) -> None:
        self.script = [mixed_groups("far/\nfar/near/\n//eu/")]
        names = ["a", "far/a", "far/near/a", "//eu", "b", "far/b", "far/near/b", "//eu/b"]
        self.hold(*names)
        self.assertEqual([name for name, _, _ in self.single_acquires()], names)

        self.calls.clear()
        self.outcomes(self.start_releases(*self.hold(*names)))
        expected = [names[first::4] for first in range(4)]
        self.assertEqual(self.batches(), expected + [[f"id-{name}" for name in batch] for batch in expected])


class Timeouts(CallBatchTestCase):
    def test_calls_leave_a_hung_proxy_after_one_timeout(self) -> None:
        self.script = [HANG]
        self.hold("a", "b")
        self.assertEqual(self.times("second", "CallBatch"), [2])
        first, second = ([call["acquire"] for call in message["calls"]] for message in self.messages("CallBatch"))
        self.assertEqual(second, [{**call, "attempt": 2} for call in first])

    def test_release_of_a_short_lease_keeps_its_shorter_timeout(self) -> None:
        self.first["Acquire"] = 0, GRANTED
        short, long = *self.hold("a", ttl=3), *self.hold("b", "c")[:1]
        self.script = [results(RELEASED, RELEASED, delay=1.5)]
        self.assertEqual(self.outcomes(self.start_releases(short, long)), [None, None])
        self.assertEqual((self.times("second", "Release"), clock.now()), ([1], 1.5))

    def test_acquires_that_fail_after_an_unknown_result_are_abandoned(self) -> None:
        self.engine.manager.retry_timeout = 0
        for reply in (HANG, NO_QUORUM, error_page(502), results()):
            with self.subTest(reply):
                self.calls.clear()
                self.script = [reply]
                self.assertEqual([type(each) for each in self.outcomes(self.start("a", "b"))], [Unavailable] * 2)
                self.advance(10)
                self.assertEqual(self.single_acquires(), [("a", 2, True), ("b", 2, True)])
                self.assertEqual(self.batches()[1:], [["rl1_secret"] * 2])


class Cancellation(CallBatchTestCase):
    def cancel_first(self, reply: Reply) -> list[Any]:
        """Cancels the first of two acquires after 0.25 s. Returns their outcomes."""
        self.script = [reply]
        tasks = self.start("a", "b")
        self.advance(0.25)
        self.scheduler.cancel(tasks[0])
        outcomes = self.outcomes(tasks)
        self.advance(10)
        self.assertEqual(self.engine.manager.acquires, set())
        return outcomes

    def test_grant_of_a_cancelled_call_is_released(self) -> None:
        _, other = self.cancel_first(results(granted("a"), granted("b"), delay=0.5))
        self.assertEqual((self.messages("Release"), self.messages("Acquire")), ([{"lockId": "id-a"}], []))
        self.assertEqual((other.lock_id, self.connections[0].shut_down_at), ("id-b", None))

    def test_grant_that_follows_the_abandon_request_is_released(self) -> None:
        self.first["Acquire"] = 0, CONTENDED
        self.cancel_first(results(granted("a"), granted("b"), delay=1.75))
        self.assertEqual((self.single_acquires(), self.messages("Release")), ([("a", 2, True)], [{"lockId": "id-a"}]))

    def test_cancelled_call_without_a_response_is_abandoned(self) -> None:
        self.cancel_first((0.5, None))
        self.assertIn(("a", 2, True), self.single_acquires())
        self.assertEqual(self.messages("Release"), [{"lockId": "rl1_secret"}])

    def test_cancelled_call_of_a_rejected_batch_is_not_resent(self) -> None:
        self.cancel_first((0.5, {"code": "unimplemented"}))
        self.assertEqual(self.single_acquires(), [("b", 1, False)])

    def test_call_that_is_cancelled_before_its_connection_opens_is_not_sent(self) -> None:
        async def connect_slowly(address: Address, *unused: object) -> MemoryConnection:
            await Wait(0.5)
            return await self.connect(address)

        patch.object(Connection, "open", connect_slowly).start()
        self.cancel_first(results(granted("b")))
        self.assertEqual((self.batches(), len(self.calls)), ([["b"]], 1))

    def test_closing_waits_for_the_release_of_late_grants(self) -> None:
        self.first["Acquire"] = 1, CONTENDED
        self.script = [results(granted("a"), granted("b"), delay=0.5)]
        self.start("a", "b")
        self.advance(0.25)
        self.scheduler.finish(self.engine.close())
        self.assertEqual(self.batches()[1:], [["id-a", "id-b"]])


if __name__ == "__main__":
    unittest.main()
