"""Tests tools/run-ignored with a stand-in for Cargo."""

from machine import MachineTest

CARGO = r"""
case "$*" in
  *--list) printf '%s\n' 'a::load: test' 'b::load: test' 'faults: test' 'upgrade: test' '' '4 tests, 0 benchmarks' ;;
  *--ignored*) exit "$STATUS" ;;
  *) printf 'test %s ... ignored, %s\n' a::load slow b::load slow faults 'slow fault run' upgrade 'too slow' ;;
esac
"""


class RunIgnored(MachineTest):
    def run_ignored(self, reason: str, status: int = 0) -> str:
        return self.execute("/bin/bash", "tools/run-ignored", reason, "cargo", "test", status=status)

    def test_only_the_exact_reason_selects_a_test(self) -> None:
        self.add_recorder("cargo", f"STATUS=0{CARGO}")

        for reason, names in [("slow", "a::load b::load"), ("slow fault run", "faults")]:
            self.run_ignored(reason)
            self.assertEqual(self.calls()[-1], f"cargo test -- --ignored --exact {names}")

    def test_a_failed_test_fails_the_command(self) -> None:
        self.add_program("cargo", f"STATUS=101{CARGO}")

        self.run_ignored("slow", status=101)

    def test_an_unknown_reason_is_an_error(self) -> None:
        self.add_program("cargo", f"STATUS=0{CARGO}")

        self.assertIn("no test has", self.run_ignored("fast", status=1))

    def test_an_empty_list_runs_no_test(self) -> None:
        self.add_recorder("cargo")

        self.run_ignored("slow", status=1)

        self.assertEqual(self.calls(), ["cargo test -- --ignored --list"])
