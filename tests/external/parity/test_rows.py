"""Checks the selection of rows."""

import unittest

from .rows import all_rows, combine_events


class RowsTest(unittest.TestCase):
    def test_the_seed_determines_the_pairs(self) -> None:
        self.assertEqual(all_rows(1, 10), all_rows(1, 10))
        self.assertNotEqual(all_rows(1, 10), all_rows(2, 10))

    def test_names_are_unique_and_reproduce_their_pairs(self) -> None:
        rows = all_rows(1, 10_000)
        self.assertEqual(len({row.name for row in rows}), len(rows))
        for row in rows:
            if len(row.events) == 2:
                self.assertEqual(combine_events(row.name.removeprefix("one/")), row)

    def test_invalid_combinations_are_rejected(self) -> None:
        self.assertRaisesRegex(ValueError, "unknown event 'flood'", combine_events, "flood")
        self.assertRaisesRegex(ValueError, "interfere", combine_events, "throttling+pause-3s")
