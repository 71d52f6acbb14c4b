"""Tests tools/run-checks and the list of the long checks, with stand-ins for the checks."""

import re
import shutil

from machine import MachineTest


class RunChecks(MachineTest):
    def setUp(self) -> None:
        super().setUp()
        for name in ["date", "grep", "mkdir"]:
            (self.directory / name).symlink_to(shutil.which(name))
        self.logs = self.directory / "evidence"

    def test_only_the_exit_status_decides_and_a_failure_hides_no_later_check(self) -> None:
        self.add_program("check-first", "echo ok; echo cause >&2; exit 3")
        self.add_program("check-second", "echo FAILED")

        output = self.run_checks("first", "second", status=1)

        self.assertRegex(output, r"\n\nfirst +FAILED \(3\) .*first.log\nsecond +ok .*\ntotal: 1 passed; 1 failed;")
        self.assertEqual((self.logs / "first.log").read_text(), "ok\ncause\n")

    def test_a_filter_that_selects_no_test_fails(self) -> None:
        self.add_program("check-renamed", "echo running 0 tests")

        self.assertIn("total: 0 passed; 1 failed;", self.run_checks("renamed", status=1))

    def test_an_unknown_name_or_size_runs_nothing(self) -> None:
        self.add_program("redis-server")
        self.add_recorder("cargo")

        for arguments in [["evidence", "ARGS=tokens token"], ["prove-token"]]:
            self.assertIn("unknown check token; choose from: simulation ", self.execute("make", *arguments, status=2))
        self.assertIn("got tiny", self.execute("make", "prove-tokens", "SIZE=tiny", status=2))
        self.assertEqual(self.calls(), [])

    def test_a_variable_overrides_the_size(self) -> None:
        for arguments, rolls in [([], 3), (["SIZE=small"], 1), (["SIZE=small", "ROLLS=7"], 7)]:
            self.assertIn(f"\nROLLS={rolls} ", self.execute("make", "-n", "prove-replace", *arguments))

    def test_make_passes_on_no_names_and_allows_no_missing_toolchain(self) -> None:
        for name in ["go", "haproxy", "javac", "mvn", "nginx", "node", "npm", "php", "redis-server", "ruby"]:
            self.add_program(name)
        self.add_program("cargo", 'echo "required=$REQUIRE_TOOLCHAINS $CASES $*"; exit 101')

        self.execute("make", "evidence", "ARGS=conformance", status=2)

        self.assertRegex((self.logs / "conformance.log").read_text(), r"required=1 Work .* table:: -- ")

    def test_the_help_describes_every_check_and_evidence_runs_the_first_ones(self) -> None:
        described = re.findall(r"^    (\w+)", self.execute("make", "help-all"), re.MULTILINE)
        known = self.execute("make", "evidence", "ARGS=none", status=2).partition("from: ")[2].partition(".")[0]
        evidence = self.execute("make", "-n", "evidence").partition("/evidence ")[2]

        self.assertEqual(described, known.split())
        self.assertEqual(evidence.split(), described[: described.index("maintenance") + 1])

    def run_checks(self, *names: str, status: int = 0) -> str:
        return self.execute("tools/run-checks", "check-", str(self.logs), *names, status=status)
