"""Tests the commands and parsers of `make evidence`. `evidence_outputs` has abridged outputs of the checks."""

import re
import unittest

from tools.evidence import page, simulation
from tools.evidence.__main__ import all_tables, select
from tools.evidence.model import EvidenceError

from machine import ROOT
from test_make import makefile_lines

TABLES = all_tables("1")
CHECKS = {check.name: check for check in select(TABLES, [])}


def recorded(name: str) -> str:
    return (ROOT / f"tests/tools/evidence_outputs/{name}.txt").read_text()


def parse(name: str, output: str) -> str:
    return "\n".join(" | ".join(cells) for cells in CHECKS[name].parse(output))


class Commands(unittest.TestCase):
    def test_the_page_has_the_markers_of_every_table_in_order(self) -> None:
        text = (ROOT / "docs/evidence.md").read_text()

        offsets = [offset for table in TABLES for offset in page.locate(text, table)]

        self.assertEqual(offsets, sorted(offsets))

    def test_every_target_exists(self) -> None:
        targets = " ".join(line for line in makefile_lines() if line.startswith(".PHONY:")).split()

        for check in CHECKS.values():
            self.assertIn(check.commands[0].split()[1], targets)

    def test_the_chunks_have_distinct_seeds(self) -> None:
        chunks = re.findall(r"SIM_FIRST=(\d+) SIM_SEEDS=(\d+)", " ".join(CHECKS["baseline"].commands))

        seeds = [int(first) + offset for first, count in chunks for offset in range(int(count))]

        self.assertEqual(seeds, list(range(1, 501)))

    def test_every_severe_fault_has_a_row(self) -> None:
        source = (ROOT / "tests/sim/faults.rs").read_text()

        self.assertCountEqual(re.findall(r'\(Self::\w+, "(.+)"\),', source), simulation.SEVERE_FAULTS)


class Parsers(unittest.TestCase):
    def test_each_figure_is_in_its_place(self) -> None:
        expected = {
            "cluster": "grants and 3 faults",
            "counter": "None of 2,064 tokens repeated or decreased in 20 data losses",
            "failover": "adopted every lease",
            "greed": "72.7 ms beside listings of all locks (control: 35.1 ms)",
            "groups": "3,185 cycles and 2 migrations",
            "haproxy": "8 to 10 connections",
            "jobs": "5 periods, with 1 restarts, 1 outages and 25 requests",
            "page": "2,000 locks held, 2 of 2 page loads counted all 200 waiters",
            "parity": "Pairs of these events | 3 | 105 / 116 | 336 / 336 | 336 / 336 | 11.2 / 11.2 | 0 / 0",
            "replace": "5,127 cycles and 5 replacements",
            "run": "In 2 trials",
            "sweep-changes": "| 2,652 | 0",
            "tokens": "2,006 grants, with 7 restarts of the counter server and 8 of proxies",
            "upgrade": "54,194 cycles and 36 restarts",
        }
        for name, text in expected.items():
            with self.subTest(name):
                self.assertIn(text, parse(name, recorded(name)))

    def test_no_row_accepts_a_run_without_tests(self) -> None:
        for check in CHECKS.values():
            for row in check.rows:
                with self.subTest(check.name), self.assertRaises(EvidenceError):
                    row.parse("running 0 tests\n\ntest result: ok. 0 passed; 0 failed\n")

    def test_chunks_are_added_and_must_be_complete(self) -> None:
        expected = {
            "baseline": "only | 200 | 20,356 | 0 | 134 | 0",
            "severe": "on a node | 200 | 4,600 | 14, in 8 of the runs | 128 | 0",
        }
        for name, text in expected.items():
            self.assertRaises(EvidenceError, parse, name, recorded(name))

            complete = recorded(name).replace(" 50 ", " 100 ")
            self.assertIn(text, parse(name, complete * 2))

    def test_restarts_separates_its_four_runs(self) -> None:
        first = recorded("restarts").replace("2000 locks", "10000 locks")
        second = first.replace("10000 locks", "1000000 locks").replace("657 grants, 0", "700 grants, 9")

        few, many, majority = parse("restarts", first + second.replace("221.6ms", "5.0µs")).splitlines()

        self.assertIn("221.6 ms instead of 294.1 ms", few)
        self.assertIn("5.0 µs instead of 294.1 ms", many)
        self.assertIn("657 grants and 6 node restarts. Overlaps without the quarantine: 9.", majority)

    def test_conformance_needs_every_client(self) -> None:
        client = "test table::java ... \x1b[0m2400 of 2400 cases pass\n"

        self.assertIn("All 16,800 cases", parse("conformance", client * 7))
        self.assertRaises(EvidenceError, parse, "conformance", client * 6)

    def test_soak_needs_both_tests(self) -> None:
        summary = 'Run: {"calls": "90", "faults": "3", "grants": "20", "losses": "7"}\n'

        self.assertIn("40 grants and 6 faults", parse("soak", f"hold: {summary}guarded: {summary}"))
        self.assertRaises(EvidenceError, parse, "soak", f"hold: {summary}")

    def test_parity_omits_no_run(self) -> None:
        for name in ["one/new-event", "an unreadable name"]:
            output = recorded("parity").replace("one/noeviction+pause-3s", name)

            self.assertRaises(EvidenceError, parse, "parity", output)
