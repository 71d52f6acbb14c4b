"""Tests how `make evidence` runs, stores and publishes checks, with shell commands as the checks."""

import io
import os
import shutil
import subprocess
import tempfile
import unittest
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

from tools.evidence.__main__ import select, update, verify
from tools.evidence.model import Check, EvidenceError, Row, Table
from tools.evidence.parsing import totals
from tools.evidence.results import CodeChangedError, Results

GRANTS = partial(totals, r"(\d+) grants")
TABLE = Table("all", ("Check", "Grants"))
CHECKS = [
    Check("chunks", ["sh target/a", "sh target/b"], [Row(TABLE, ["Chunks"], GRANTS)], ["tests/sim"]),
    Check("single", ["sh target/c"], [Row(TABLE, ["Single"], GRANTS)], ["clients"]),
]
PAGE = "Before\n<!-- evidence: all -->\n| Single | 999 |\n<!-- /evidence: all -->\nAfter\n"


class Evidence(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        subprocess.run(["git", "init", "--quiet"], cwd=self.root, check=True)

        self.write(".gitignore", "/target")
        self.write("Cargo.toml", 'version = "1.2.3"')
        self.write("docs/evidence.md", PAGE)
        self.write("docs/evidence.json", "{}")
        self.write("target/calls", "")
        for name in "abc":
            self.script(name, "echo 600 grants")

    def test_a_run_replaces_only_the_marked_text(self) -> None:
        self.update()

        self.assertRegex(self.page(), r"^Before\n<!-- evidence: all -->\n\nVersion 1\.2\.3:\n")
        self.assertIn("| Chunks | 1,200 |\n| Single | 600 |\n\n<!-- /evidence: all -->\nAfter\n", self.page())

    def test_a_row_that_has_never_run_has_no_figures(self) -> None:
        self.update("chunks")

        self.assertIn("| Single | Not run |", self.page())
        self.assertNotIn("| 999 |", self.page())

    def test_a_change_discards_only_the_checks_that_use_the_file(self) -> None:
        self.update()
        for name, calls in [("docs/new.md", []), ("clients/new.py", ["c"]), ("unknown", ["a", "b", "c"])]:
            self.write("target/calls", "")
            self.write(name, "new")

            self.update()

            self.assertEqual(self.calls(), calls)

    def test_a_checkout_without_logs_runs_only_the_checks_without_a_result(self) -> None:
        self.update("chunks")
        shutil.rmtree(self.root / "target/evidence")

        self.update()

        self.assertEqual(self.calls(), ["a", "b", "c"])
        self.assertIn("| Chunks | 1,200 |\n| Single | 600 |", self.page())

    def test_a_result_of_other_code_stays_with_its_version_but_allows_no_release(self) -> None:
        self.update()
        self.write("Cargo.toml", 'version = "1.2.4"')

        self.update("single")

        self.assertIn("| Chunks | 1,200 | 1.2.3 |\n| Single | 600 | 1.2.4 |", self.page())
        self.assertRaisesRegex(EvidenceError, "chunks ran on other code, of version 1.2.3$", self.verify)

    def test_a_failed_check_has_no_figures_and_resumes_at_its_failed_command(self) -> None:
        self.script("b", "echo 600 grants; exit 1")
        self.assertRaisesRegex(EvidenceError, "failed: chunks", self.update)
        self.assertIn("| Chunks | **Failed** |\n| Single | 600 |", self.page())

        self.script("b", "echo 1 grants")
        self.update()
        self.assertEqual(self.calls(), ["a", "b", "c", "b"])
        self.assertIn("| Chunks | 601 |", self.page())

    def test_an_interrupted_command_runs_again(self) -> None:
        with mock.patch("subprocess.call", side_effect=KeyboardInterrupt):
            self.assertRaises(KeyboardInterrupt, self.update)

        self.update()

        self.assertEqual(self.calls(), ["a", "b", "c"])

    def test_one_chunk_without_figures_is_an_error(self) -> None:
        self.script("b", "echo running 0 tests")

        self.assertRaisesRegex(EvidenceError, "cannot parse .*sh-target-b.log", self.update)

        self.assertEqual(self.page(), PAGE)

    def test_an_edit_during_a_command_discards_its_result(self) -> None:
        before = Results(self.root)
        self.script("c", "echo 600 grants; echo >> Cargo.toml")

        self.assertRaises(CodeChangedError, self.update, "single")

        self.assertEqual(before.pending(CHECKS[1]), ["sh target/c"])
        self.assertEqual(self.page(), PAGE)

    def test_an_edit_during_a_run_stops_it_before_the_first_affected_check(self) -> None:
        self.script("a", "echo 600 grants; mkdir clients; echo > clients/new.py")

        self.assertRaisesRegex(CodeChangedError, "single", self.update)

        self.assertEqual(self.calls(), ["a", "b"])
        self.assertEqual(Results(self.root).pending(CHECKS[0]), [])

    def test_a_check_inherits_only_the_variables_of_toolchains(self) -> None:
        self.script("c", "echo $LEASES$CARGO_BUILD_JOBS$MAKEFLAGS grants")

        with mock.patch.dict(os.environ, LEASES="1", CARGO_BUILD_JOBS="2", MAKEFLAGS="i"):
            self.update("single")

        self.assertIn("| Single | 2 |", self.page())

    def test_an_unknown_name_or_a_missing_marker_is_reported_before_any_check_runs(self) -> None:
        self.assertRaisesRegex(EvidenceError, "'typo'; choose from all, chunks", self.update, "single", "typo")

        self.write("docs/evidence.md", "")
        self.assertRaisesRegex(EvidenceError, "<!-- evidence: all -->", self.update)

        self.assertEqual(self.calls(), [])

    def test_a_check_can_fill_tables_on_two_pages(self) -> None:
        self.write("docs/other.md", PAGE)
        other = Row(replace(TABLE, page="docs/other.md"), ["Other"], GRANTS)
        checks = [replace(CHECKS[1], rows=[*CHECKS[1].rows, other])]

        with redirect_stdout(io.StringIO()):
            update(checks, checks, Results(self.root))

        self.assertIn("| --- |\n| Single | 600 |\n\n", self.page())
        self.assertIn("| --- |\n| Other | 600 |\n\n", (self.root / "docs/other.md").read_text())

    def test_a_release_needs_the_tables_of_its_code_but_no_logs(self) -> None:
        self.update()
        shutil.rmtree(self.root / "target/evidence")
        self.verify()

        self.write("clients/new.py", "new")
        self.assertRaisesRegex(EvidenceError, "docs/:\n  the check single ran on other code[^\n]*$", self.verify)

    def test_a_release_is_refused_for_each_check_that_failed_or_has_not_run(self) -> None:
        self.script("a", "exit 1")
        self.assertRaises(EvidenceError, self.update, "chunks")

        self.assertRaisesRegex(EvidenceError, "chunks failed\n.*single has not run", self.verify)

    def test_a_release_is_refused_if_the_page_was_edited(self) -> None:
        self.update()
        self.write("docs/evidence.md", self.page().replace("| Single | 600 |\n", ""))

        self.assertRaisesRegex(EvidenceError, "table all in docs/evidence.md differs", self.verify)

    def test_a_release_is_refused_if_a_check_has_a_new_command_or_row(self) -> None:
        self.update()
        longer = replace(CHECKS[1], commands=["sh target/c longer"])
        wider = replace(CHECKS[1], rows=[Row(TABLE, ["New"], GRANTS)])

        self.assertRaisesRegex(EvidenceError, "single ran on other code", verify, [longer], Results(self.root))
        self.assertRaisesRegex(EvidenceError, "single lacks a row", verify, [wider], Results(self.root))

    def verify(self) -> None:
        verify(CHECKS, Results(self.root))

    def update(self, *names: str) -> None:
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
            update(CHECKS, select(CHECKS, names), Results(self.root))

    def write(self, name: str, text: str) -> None:
        file = self.root / name
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)

    def script(self, name: str, commands: str) -> None:
        self.write(f"target/{name}", f"echo {name} >> target/calls; {commands}")

    def calls(self) -> list[str]:
        return (self.root / "target/calls").read_text().split()

    def page(self) -> str:
        return (self.root / "docs/evidence.md").read_text()
