"""Tests the commands and parsers of `make evidence`. `evidence_outputs` has abridged outputs of the checks."""

import re
import subprocess
import unittest
from pathlib import Path

from tools.evidence import page, published, simulation
from tools.evidence.__main__ import all_checks
from tools.evidence.model import EvidenceError, tables_of

from machine import ROOT
from test_make import makefile_lines

CHECKS = {check.name: check for check in all_checks("1")}

#: The long targets that need no schedule, because they only combine or enlarge scheduled ones.
VARIANT_TARGETS = {"test-all", "test-rust", "prove-sim", "prove-sweep"}


def tracked(*patterns: str) -> list[Path]:
    return [
        ROOT / name for name in subprocess.check_output(["git", "ls-files", *patterns], cwd=ROOT, text=True).split()
    ]


def recorded(name: str) -> str:
    return (ROOT / f"tests/tools/evidence_outputs/{name}.txt").read_text()


def parse(name: str, output: str) -> str:
    return "\n".join(" | ".join(cells) for cells in CHECKS[name].parse(output))


class Commands(unittest.TestCase):
    def test_the_pages_show_the_published_results(self) -> None:
        checks = list(CHECKS.values())

        for table in tables_of(checks):
            self.assertEqual(page.read(ROOT, table), page.render(table, checks, published.load(ROOT)))

    def test_the_simulations_run_last(self) -> None:
        simulations = [check.name for check in simulation.checks(1)]

        self.assertEqual(list(CHECKS)[-len(simulations) :], simulations)

    def test_every_earlier_release_is_upgraded(self) -> None:
        _, *earlier = re.findall(r"^## \d", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)

        self.assertGreaterEqual(len(set(CHECKS["upgrade"].commands)), len(earlier))

    def test_every_target_exists(self) -> None:
        targets = " ".join(line for line in makefile_lines() if line.startswith(".PHONY:")).split()

        for check in CHECKS.values():
            self.assertIn(check.commands[0].split()[1], targets)

    def test_every_long_target_runs_in_ci_the_evidence_the_release_or_on_a_schedule(self) -> None:
        makefiles = "".join(file.read_text() for file in tracked("Makefile", "*.mk"))
        targets = set(re.findall(r"^## ((?:test|prove)-[\w-]+):", makefiles, re.MULTILINE))

        scripts = [file.read_text() for file in tracked(".ci/run", ".github/workflows")]
        commands = [command for check in CHECKS.values() for command in check.commands]
        scheduled = re.findall(r"(?:make|  -) ([\w-]+)", re.sub("#.*", "", "\n".join(scripts + commands)))

        self.assertEqual(targets - set(scheduled), VARIANT_TARGETS)

    def test_the_chunks_have_distinct_seeds(self) -> None:
        chunks = re.findall(r"SIM_FIRST=(\d+) SIM_SEEDS=(\d+)", " ".join(CHECKS["baseline"].commands))

        seeds = [int(first) + offset for first, count in chunks for offset in range(int(count))]

        self.assertEqual(seeds, list(range(1, 501)))

    def test_every_variant_of_the_simulation_has_a_row(self) -> None:
        source = (ROOT / "tests/sim/random_runs.rs").read_text()
        variants = re.findall(r"^    \w+,$", source.split("enum RunVariant {")[1].split("}")[0], re.MULTILINE)

        self.assertEqual(len(simulation.VARIANTS), len(variants))
        for _, test, _ in simulation.VARIANTS:
            self.assertEqual(len(re.findall(rf"#\[test\]\nfn \w*{test}", source)), 1, test)

    def test_every_severe_fault_has_a_row(self) -> None:
        source = (ROOT / "tests/sim/faults.rs").read_text()

        self.assertCountEqual(re.findall(r'\(Self::\w+, "(.+)"\),', source), simulation.SEVERE_FAULTS)


class Parsers(unittest.TestCase):
    def test_each_figure_is_in_its_place(self) -> None:
        expected = {
            "cluster": "| 3 faults | 0",
            "counter": "2,064 | 20 losses | 0",
            "failover": "| All",
            "greed": "Full listings | 72.7 ms | 35.1 ms",
            "groups": "3,185 | 2 migrations",
            "haproxy": "8 to 10 connections",
            "jobs": "5 periods, 1 restarts, 1 outages, 25 rate-limited requests",
            "page": "2,000 | 200 | 2/2 | 377 ms | 377 ms | 39.7 %",
            "parity": "Pairs of these events | 3 | 105/116 | 336/336 | 336/336 | 11.2/11.2 | 0/0",
            "pauses": "One server | `resume` | 0.1 s, continues | 0.3 s, **ends** | 0.3 s, continues | 0.2 s",
            "replace": "5,127 | 5 replacements",
            "run": "2 trials, 0 repeated",
            "sweep-changes": "| 2,652 | 0",
            "tokens": "2,006 | 7/8 | 0",
            "upgrade": "54,194 | 36 restarts",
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
            "baseline": "only | 20,356 | 0 | 134 | 0",
            "severe": "on a node | 4,600 | 14 in 8 runs | 128 | 0",
        }
        for name, text in expected.items():
            self.assertRaises(EvidenceError, parse, name, recorded(name))

            complete = recorded(name).replace(" 50 ", " 100 ")
            self.assertIn(text, parse(name, complete * 2))

    def test_restarts_separates_its_four_runs(self) -> None:
        first = recorded("restarts").replace("2000 locks", "10000 locks")
        second = first.replace("10000 locks", "1000000 locks").replace("657 grants, 0", "700 grants, 9")

        few, many, majority = parse("restarts", first + second.replace("221.6ms", "5.0µs")).splitlines()

        self.assertIn("2 | 1,667 | 0 | 8.2/8.2 s | 294.1 ms | 221.6/647.2/647.2 ms", few)
        self.assertIn("294.1 ms | 5.0 µs/647.2 ms/647.2 ms", many)
        self.assertIn("657 | 6 restarts | 0 (control: 9)", majority)

    def test_upgrades_need_all_runs_of_each_release(self) -> None:
        self.assertIn("108,388 | 72 restarts, 2 releases", parse("upgrade", recorded("upgrade") * 2))
        self.assertRaises(EvidenceError, parse, "upgrade", recorded("upgrade") + "== upgrade from 362faa5\n")

    def test_steady_separates_its_phases(self) -> None:
        output = (
            "healthy: 1000 cycles/s for 600 s, 0 failed, up to 5000 index entries and 1.5 MB per node\n"
            "one node down: 300 cycles/s for 600 s, 0 failed, up to 7 index entries and 2.5 MB per node\n"
            "20 of 20 daily jobs keep their periods, 20 on every node\n"
        )

        healthy, outage = parse("steady", output).splitlines()

        self.assertEqual(healthy, "0 | 600 | 1,000 | 5,000 | 1.5 | 20/20")
        self.assertEqual(outage, "1 | 600 | 300 | 7 | 2.5 | 20/20")
        self.assertRaises(EvidenceError, parse, "steady", output.replace("0 failed", "10 failed"))

    def test_migration_needs_both_drop_ins(self) -> None:
        passed = {"redis": 9, "both": 9, "redlockd": 7}
        python = "".join(f"redis in the stage {stage}: {count} of 9 passed\n" for stage, count in passed.items())
        node = "    # 288 grants\n    # 228 grants\n"

        self.assertRegex(parse("migration", python * 2 + node), "18/18, 18/18, 14/18\n.* 516 grants")
        self.assertRaises(EvidenceError, parse, "migration", python + "skipped: everything")

    def test_pauses_omits_no_row(self) -> None:
        new_row = recorded("pauses").splitlines()[-1].replace("Three", "Five")

        self.assertRaises(EvidenceError, parse, "pauses", recorded("pauses") + new_row)

    def test_conformance_needs_every_client(self) -> None:
        client = "test table::java ... \x1b[0m2400 of 2400 cases pass\n"

        self.assertIn("16,800 cases", parse("conformance", client * 7))
        self.assertRaises(EvidenceError, parse, "conformance", client * 6)

    def test_soak_needs_both_tests(self) -> None:
        summary = 'Run: {"calls": "90", "faults": "3", "grants": "20", "losses": "7"}\n'

        self.assertIn("40 | 6 faults", parse("soak", f"hold: {summary}guarded: {summary}"))
        self.assertRaises(EvidenceError, parse, "soak", f"hold: {summary}")

    def test_parity_omits_no_run(self) -> None:
        for name in ["one/new-event", "an unreadable name"]:
            output = recorded("parity").replace("one/noeviction+pause-3s", name)

            self.assertRaises(EvidenceError, parse, "parity", output)
