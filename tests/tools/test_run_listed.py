"""Tests tools/run-listed with a stand-in for Cargo."""

from machine import MachineTest

CARGO = r"""
case "$*" in
  *--ignored) printf '%s\n' 'a::load: test' '' '1 test, 0 benchmarks' ;;
  *--list) printf '%s\n' 'a::load: test' 'a::lock: test' 'b::lock: test' '' '3 tests, 0 benchmarks' ;;
  *) exit "$STATUS" ;;
esac
"""


class RunListed(MachineTest):
    def run_listed(self, mode: str, text: str, status: int = 0) -> str:
        file = self.directory / "list"
        file.write_text(text)
        return self.execute("/bin/bash", "tools/run-listed", mode, str(file), "cargo", "test", status=status)

    def test_the_two_modes_complement_each_other(self) -> None:
        self.add_recorder("cargo", f"STATUS=0{CARGO}")

        for mode, options in [("only", "a:: b::lock"), ("except", "--skip a:: --skip b::lock")]:
            self.run_listed(mode, "# A comment\na::\n\nb::lock\n")
            self.assertEqual(self.calls()[-1], f"cargo test -- {options}")

    def test_a_failed_test_fails_the_command(self) -> None:
        self.add_program("cargo", f"STATUS=101{CARGO}")

        for mode in ["only", "except"]:
            self.run_listed(mode, "b::lock\n", status=101)

    def test_a_line_must_select_a_test_that_is_not_ignored(self) -> None:
        self.add_program("cargo", f"STATUS=0{CARGO}")

        for line in ["b::renamed", "a::load"]:
            self.assertIn(f"{line} selects no test", self.run_listed("only", f"b::lock\n{line}\n", status=1))

    def test_other_systems_run_the_listed_tests_that_they_have(self) -> None:
        self.add_recorder("cargo", f"STATUS=0{CARGO}")
        self.add_program("uname", "echo Darwin")

        self.run_listed("only", "b::lock\na::load\nb::linux_only\n")
        self.assertEqual(self.calls()[-1], "cargo test -- b::lock a::load b::linux_only")
