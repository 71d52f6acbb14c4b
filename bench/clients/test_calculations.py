"""Tests the calculations of the benchmark, without starting any process."""

from __future__ import annotations

import json
import random
import unittest

from cpu import Process, parse_stat, with_descendants
from hold import Usage, summarize
from recovery import Script, find_longest_script


class CalculationTests(unittest.TestCase):
    """Tests of the CPU accounting, the verdicts and the slow log."""

    def test_stat_is_parsed_with_any_command_name(self) -> None:
        """Checks names with spaces, parentheses and bytes that are not UTF-8."""
        generator = random.Random(1)
        for _ in range(200):
            name = bytes(generator.choices(b"a1 ()\n\xff", k=generator.randrange(16)))
            # Each value from the fourth field on is that field's number in proc(5).
            stat = b"1 (%s) S %s\n" % (name, b" ".join(b"%d" % field for field in range(4, 53)))
            self.assertEqual(parse_stat(stat), Process(parent=4, reaped_ticks=16 + 17))

    def test_descendants_include_grandchildren_but_not_siblings(self) -> None:
        """Checks a tree in which a grandchild has a lower ID than its parent."""
        processes = {pid: Process(parent, 0) for pid, parent in {2: 30, 10: 1, 20: 1, 21: 20, 30: 10}.items()}
        self.assertEqual(with_descendants([10], processes), [10, 30, 2])

    def test_hold_ratio_compares_the_totals(self) -> None:
        """Checks periods whose mean ratio differs from the ratio of their totals."""
        result = summarize("hold-go", [Usage(1, 1, 2), Usage(2, 3, 3)], [Usage(20, 10, 10), Usage(10, 5, 5)])
        self.assertEqual((result.value, result.baseline, result.ratio, result.range), (6, 30, 0.2, (0.1, 0.4)))

    def test_verdict_follows_the_direction(self) -> None:
        """Checks ratios at and beyond each threshold."""
        lower = summarize("hold-go", [Usage(1, 1, 1)], [Usage(1, 1, 1)])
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
