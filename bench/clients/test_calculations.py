"""Tests the calculations of the benchmark, without starting any process."""

import json
import unittest

from recovery import Script, find_longest_script
from results import Result


class CalculationTests(unittest.TestCase):
    """Tests of the verdicts and the slow log."""

    def test_verdict_follows_the_direction(self) -> None:
        """Checks ratios at and beyond each threshold."""
        lower = Result("row", "Row", "ms", 1, 1, 1, (1, 1), required=0.33, goal=0.1, better="lower")
        higher = lower._replace(required=1, goal=2, better="higher")
        for result, ratios in ((lower, (0.1, 0.11, 0.33, 0.34)), (higher, (2, 1.9, 1, 0.9))):
            verdicts = [result._replace(ratio=ratio).verdict() for ratio in ratios]
            self.assertEqual(verdicts, ["met", "requirement met", "requirement met", "missed"])

    def test_longest_script_ignores_the_pause(self) -> None:
        """Checks a slow log whose longest entry is not a script."""
        entries = [
            [1, 0, 2_000_000, ["debug", "sleep", "2"], "", ""],
            [2, 0, 1_500, ["EVALSHA", "digest", "500"], "", ""],
            [3, 0, 40_000, ["EVALSHA", "digest", "3"], "", ""],
        ]
        self.assertEqual(find_longest_script(json.dumps(entries)), Script(milliseconds=40, keys=3))
        self.assertIsNone(find_longest_script(json.dumps(entries[:1])))
