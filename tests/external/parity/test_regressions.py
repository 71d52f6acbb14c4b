"""Checks that each comparison with the previous release can fail."""

import unittest

from .history import History, Interval, Kind
from .regressions import find_regressions
from .report import Result, format_summary
from .test_verdict import add_attempt, job, short_jobs


class RegressionsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.bad = History(redis_py=short_jobs(), redlockd=short_jobs())
        self.good = History(redis_py=short_jobs(), redlockd=short_jobs())

    def assert_worse(self, text: str) -> None:
        [regression] = find_regressions(self.bad, self.good)
        self.assertIn(text, regression)
        self.assertEqual(find_regressions(self.good, self.bad), [])
        self.assertEqual(find_regressions(self.bad, self.bad), [])

    def test_one_more_ended_job(self) -> None:
        self.bad.redlockd.append(job("rust", 2, 8, Kind.RUST, error="lost"))
        self.assert_worse("1 jobs ended")

    def test_fewer_grants(self) -> None:
        del self.bad.redlockd[50:53]
        self.assert_worse("3 free locks")

    def test_more_refusals_even_during_a_disruption(self) -> None:
        self.bad.disruptions.append(Interval(0, 10))
        for start in range(4):
            add_attempt(self.bad, start, 0.5, is_granted=False)
        self.assert_worse("4 first attempts")

    def test_equal_refusals_are_equal_whatever_redis_py_did(self) -> None:
        for start in range(4):
            add_attempt(self.bad, start, 0.5, is_granted=False)
            add_attempt(self.good, start, 0.5, is_granted=False)
            self.good.redis_py[-1].granted_at = None
        self.assertEqual(find_regressions(self.bad, self.good), [])

    def test_a_shorter_pause_than_redis_py_is_chance_only_on_a_full_redis(self) -> None:
        for jobs in (self.bad.redis_py, self.bad.redlockd, self.good.redis_py):
            del jobs[55:80]
        self.assert_worse("0.0 seconds")

        self.good.incidents["noeviction"] = Interval(5, 8)
        self.assertEqual(find_regressions(self.bad, self.good), [])

    def test_a_slower_recovery_from_an_outage(self) -> None:
        self.bad.outages.append(Interval(5, 6))
        del self.bad.redlockd[55:80]
        self.assert_worse("2.5 seconds")

    def test_a_proxy_that_exits(self) -> None:
        self.bad.errors.append("expected that the proxy runs")
        self.assert_worse("completed the row")

    def test_an_empty_comparison_fails_the_run(self) -> None:
        result = Result("row", self.good, [], History(), find_regressions(self.good, History()))
        self.assertRegex(format_summary([result], seed=1), "^0 of 1 .* Worse .*: row")
