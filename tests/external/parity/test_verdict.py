"""Checks that each rule of the verdict can fail, and that its exceptions are narrow."""

import unittest

from .history import DataLoss, Eviction, History, Interval, Job, Kind
from .report import Result, format_table
from .verdict import find_misses


def job(name: str, start: float, end: float, kind: Kind, token: int | None = None, error: str | None = None) -> Job:
    return Job(kind, name, start - 0.01, start, end, end + 0.01, token, error, keys=(name,))


def short_jobs() -> list[Job]:
    """Returns ten jobs per second for 20 seconds."""
    return [job(f"short/{number}", number / 10, number / 10 + 0.2, Kind.SHORT) for number in range(200)]


def add_attempt(history: History, start: float, duration: float, *, is_granted: bool) -> None:
    """Adds a first attempt that redis-py grants at once, and redlockd answers after `duration`."""
    name = f"attempt/{start}"
    end = start + duration
    history.redis_py.append(job(name, start, end, Kind.FIRST_ATTEMPT))
    history.redlockd.append(Job(Kind.FIRST_ATTEMPT, name, start, end if is_granted else None, end))


class VerdictTest(unittest.TestCase):
    def setUp(self) -> None:
        self.history = History(redis_py=short_jobs(), redlockd=short_jobs())

    def refuse(self, numbers: range) -> None:
        for number in numbers:
            self.history.redlockd[number].granted_at = None
            self.history.redlockd[number].error = "no quorum"

    def end_long_job(self) -> None:
        self.history.redlockd.append(job("long", 2, 8, Kind.LONG, error="lost"))

    def add_holder(self, start: float, end: float, token: int) -> None:
        self.history.redlockd.append(job("contended", start, end, Kind.CONTENDED, token))

    def assert_passes(self) -> None:
        self.assertEqual(find_misses(self.history), [])

    def assert_misses(self, text: str) -> None:
        [miss] = find_misses(self.history)
        self.assertIn(text, miss)

    def test_99_percent_is_the_minimum(self) -> None:
        self.refuse(range(2))
        self.assert_passes()
        self.refuse(range(3))
        self.assert_misses("granted 197 free locks in time, and redis-py 200")

    def test_locks_that_redis_py_refuses_are_not_expected(self) -> None:
        self.refuse(range(50))
        self.history.redis_py = self.history.redlockd
        self.assert_passes()

    def test_an_outage_exempts_three_more_seconds(self) -> None:
        self.history.outages.append(Interval(5, 6))
        self.refuse(range(51, 90))
        self.assert_passes()
        self.refuse(range(90, 94))
        self.assert_misses("free locks")

    def test_late_grants_count_only_in_the_short_form(self) -> None:
        for late in self.history.redlockd[:40]:
            late.granted_at = 4
        self.assert_misses("free locks")
        self.assertEqual(find_misses(self.history, is_timed=False), [])

    def test_an_incident_may_delay_only_the_requests_in_flight(self) -> None:
        self.history.incidents["pause"] = Interval(5, 8)
        for late in self.history.redlockd[47:50]:
            late.granted_at = 9
        self.assert_passes()
        for late in self.history.redlockd[40:43]:
            late.granted_at = 9
        self.assert_misses("free locks")

    def test_an_outage_may_interrupt_the_requests_that_waited_for_a_pause(self) -> None:
        for number in range(30, 40):
            self.history.redis_py[number].granted_at = 5
            self.history.redlockd[number].granted_at = 8.5
        self.assert_misses("free locks")

        self.history.outages.append(Interval(5.1, 6))
        self.assert_passes()

    def test_an_empty_comparison_misses(self) -> None:
        self.history = History()
        self.assert_misses("no free lock to compare")

    def test_an_event_that_did_not_happen_misses(self) -> None:
        self.history.errors.append("expected that every node evicts")
        self.assert_misses("every node evicts")

    def test_a_long_job_must_start(self) -> None:
        self.history.redlockd.append(Job(Kind.COMMAND, "command", 1, error="no quorum"))
        self.assert_misses("did not start command")

    def test_only_the_loss_of_its_key_may_end_a_job(self) -> None:
        self.end_long_job()
        self.history.outages.append(Interval(5, 6))
        self.history.losses += [DataLoss(Interval(0, 1)), DataLoss(Interval(5, 6), frozenset({"long"}))]
        self.assert_misses("keys survived")
        self.history.losses.append(DataLoss(Interval(5, 6)))
        self.assert_passes()

    def test_only_a_majority_of_evictions_of_its_key_may_end_a_job(self) -> None:
        self.end_long_job()
        self.history.node_count = 3
        self.history.evictions += [Eviction(5, 0, "long"), Eviction(5, 1, "other"), Eviction(1, 1, "long")]
        self.assert_misses("keys survived")
        self.history.evictions.append(Eviction(5, 2, "long"))
        self.assert_passes()

    def test_a_lease_needs_each_of_its_keys(self) -> None:
        self.end_long_job()
        self.history.redlockd[-1].keys = ("long", "second")
        self.history.losses = [DataLoss(Interval(5, 6), frozenset({"long", "second"}))]
        self.assert_misses("keys survived")

        self.history.losses = [DataLoss(Interval(5, 6), frozenset({"long"}))]
        self.assert_passes()

        self.history.losses = []
        self.history.evictions.append(Eviction(5, 0, "second"))
        self.assert_passes()

    def test_one_refused_first_attempt_misses_unless_redis_py_failed_too(self) -> None:
        add_attempt(self.history, 5, 0.5, is_granted=False)
        self.assert_misses("refused 1 first attempts")

        self.history.redis_py[-1].granted_at = None
        self.assert_passes()

    def test_a_disruption_exempts_first_attempts_for_three_more_seconds(self) -> None:
        self.history.disruptions.append(Interval(5, 8))
        add_attempt(self.history, 4.9, 2, is_granted=False)
        add_attempt(self.history, 10.9, 0.5, is_granted=False)
        self.assert_passes()

        add_attempt(self.history, 11.1, 0.5, is_granted=False)
        self.assert_misses("refused 1 first attempts")

    def test_only_a_recent_eviction_of_the_record_exempts_a_first_attempt(self) -> None:
        add_attempt(self.history, 5, 0.01, is_granted=False)
        self.history.record_evictions.append(1)
        self.assert_misses("refused 1 first attempts")

        self.history.record_evictions.append(4.9)
        self.assert_passes()

    def test_the_short_form_accepts_a_refusal_only_after_a_stall(self) -> None:
        add_attempt(self.history, 5, 0.5, is_granted=False)
        self.assertEqual(len(find_misses(self.history, is_timed=False)), 1)

        add_attempt(self.history, 2, 2, is_granted=False)
        self.assertEqual(find_misses(self.history, is_timed=False), [])
        self.assert_misses("refused 2 first attempts")

    def test_no_acquire_may_wait_for_a_hung_node(self) -> None:
        self.history.minority_hangs.append(Interval(5, 10))
        add_attempt(self.history, 1, 0.02, is_granted=True)
        add_attempt(self.history, 6, 0.1, is_granted=True)
        self.assert_passes()

        add_attempt(self.history, 7, 0.5, is_granted=True)
        self.assert_misses("a hung node slowed 1")

    def test_an_overlap_needs_a_lost_key(self) -> None:
        self.add_holder(1, 4, token=1)
        self.add_holder(3, 5, token=2)
        self.assert_misses("twice")
        self.history.losses.append(DataLoss(Interval(2, 2.1)))
        self.assert_passes()

    def test_tokens_must_increase_even_after_a_data_loss(self) -> None:
        self.history.losses.append(DataLoss(Interval(0, 10)))
        self.add_holder(1, 2, token=5)
        self.add_holder(3, 4, token=5)
        self.add_holder(5, 6, token=4)
        self.assert_misses("2 tokens did not increase")

    def test_the_contended_lock_must_be_granted_after_the_incidents(self) -> None:
        self.history.incidents["restart"] = Interval(5, 6)
        self.history.redis_py.append(job("contended", 7, 8, Kind.CONTENDED))
        self.add_holder(1, 2, token=1)
        self.assert_misses("stopped granting")
        self.add_holder(7, 8, token=2)
        self.assert_passes()

    def test_the_table_shows_a_pause_that_never_ends(self) -> None:
        self.refuse(range(100, 200))
        table = format_table([Result("row", self.history, find_misses(self.history))])
        self.assertIn("| `row` | 0 / 0 | 200 / 100 | 200 / 100 | 0.1 / 10.0 | 0 / 0 | 0 | **miss** |", table)
