"""Tests tools/run-checks and the list of `make evidence`, with stand-ins for the checks."""

import re
import shutil

from machine import ROOT, MachineTest

LIST = (ROOT / "tests/long-checks.txt").read_text()


class RunChecks(MachineTest):
    def setUp(self) -> None:
        super().setUp()
        for name in ["date", "grep", "mkdir"]:
            (self.directory / name).symlink_to(shutil.which(name))
        self.logs = self.directory / "evidence"

    def test_only_the_exit_status_decides_and_a_failure_hides_no_later_check(self) -> None:
        self.add_program("broken", "echo ok; echo cause >&2; exit 3")

        output = self.run_checks("# A comment\n\nfirst broken\nsecond echo FAILED\n", status=1)

        self.assertRegex(output, r"\n\nfirst +FAILED \(3\) .*first.log\nsecond +ok .*\ntotal: 1 passed; 1 failed;")
        self.assertEqual((self.logs / "first.log").read_text(), "+ broken\nok\ncause\n")
        self.assertEqual((self.logs / "second.log").read_text(), "+ echo FAILED\nFAILED\n")

    def test_a_filter_that_selects_no_test_fails(self) -> None:
        self.assertIn("total: 0 passed; 1 failed;", self.run_checks("renamed echo running 0 tests", status=1))

    def test_a_check_that_reads_its_input_consumes_no_later_check(self) -> None:
        self.assertIn("total: 2 passed; 0 failed;", self.run_checks("first wc\nsecond true"))

    def test_names_select_whole_names(self) -> None:
        self.add_recorder("check")

        self.run_checks("a check 1\nab check 2\nb check 3\nc check 4\n", "ab", "c")

        self.assertEqual(self.calls(), ["check 2", "check 4"])

    def test_an_unknown_name_runs_nothing(self) -> None:
        self.add_recorder("check")

        output = self.run_checks("ab check\nc check\n", "c", "a", status=2)

        self.assertIn("unknown check a; choose from: ab c", output)
        self.assertEqual(self.calls(), [])

    def test_make_passes_on_no_names_and_allows_no_missing_toolchain(self) -> None:
        for name in ["go", "haproxy", "javac", "mvn", "nginx", "node", "npm", "php", "redis-server", "ruby"]:
            self.add_program(name)
        self.add_program("cargo", 'echo "required=$REQUIRE_TOOLCHAINS $*"; exit 101')

        self.execute("make", "evidence", "ARGS=conformance", status=2)

        self.assertRegex((self.logs / "conformance.log").read_text(), r"required=1 .* table:: -- ")

    def test_every_listed_target_exists_and_runs_weekly(self) -> None:
        targets = set(re.findall(r"^\w+ +make (\S+)", LIST, re.MULTILINE))
        known = re.findall(r"^  (\S+)", self.execute("make", "help-all"), re.MULTILINE)
        weekly = (ROOT / ".github/workflows/scheduled.yml").read_text().split()

        self.assertIn("prove-parity", targets)
        self.assertEqual(targets - set(known), set())
        # CI runs all mutants.
        self.assertEqual(targets - set(weekly), {"mutants"})

    def test_the_listed_upgrade_starts_from_the_latest_release(self) -> None:
        [releases] = re.findall(r"\$\(or \$\(FROM\),(.+)\)", (ROOT / "tests/servers/servers.mk").read_text())

        self.assertIn(f"make prove-upgrade FROM={releases.split()[-1]}\n", LIST)

    def run_checks(self, checks: str, *names: str, status: int = 0) -> str:
        file = self.directory / "list"
        file.write_text(checks)
        return self.execute("tools/run-checks", str(file), str(self.logs), *names, status=status)
