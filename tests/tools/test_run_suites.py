"""Tests how the Makefile and tools/run-suites report failures, with a stand-in for Cargo."""

import os
import shutil
import signal
import subprocess

from machine import ROOT, MachineTest

PASSING_BINARY = "echo 'test result: ok. 10 passed; 0 failed; 2 ignored; 0 measured'"
#: Each command has two test binaries, of which the first fails.
CARGO = rf"""
case "$*" in
  build* | *--no-run) exit ;;
  *'--ignored --list') echo 'load: test'; exit ;;
  *'--list --ignored') exit ;;
  *--list) sed 's/$/: test/' tests/quick-*.txt; exit ;;
  *'-- --exact'*) printf 'test load ... ignored, %s\n' slow 'slow fault run'; exit ;;
esac
printf '%s\n' 'test watch ... FAILED' "thread 'watch' panicked at a.rs:1:" 'got a gap' ''
echo 'test result: FAILED. 3 passed; 1 failed; 0 ignored; 0 measured'
case "$*" in *--no-fail-fast*) {PASSING_BINARY} ;; esac
exit 101
"""


class RunSuites(MachineTest):
    def test_a_failure_hides_no_later_binary_or_command(self) -> None:
        self.add_program("cargo", CARGO)
        for name in ["curl", "ps", "redis-server"]:
            self.add_program(name)

        for target, commands in [("test", 3), ("test-slow", 7), ("test-rust", 9)]:
            with self.subTest(target):
                output = self.execute("make", "--old-file=test-programs", target, status=2)

                summary = output.rpartition("test result:")[2]
                self.assertIn(f"total: FAILED. {13 * commands} passed; {commands} failed;", summary)
                self.assertIn("test watch ... FAILED", summary)
                self.assertIn("got a gap", summary)

    def test_a_successful_run_ends_with_its_total(self) -> None:
        self.add_program("suite", PASSING_BINARY)

        output = self.execute("tools/run-suites", "suite", ";", "A=b c", "suite", ";")

        self.assertEqual(output.splitlines()[-1], "total: ok. 20 passed; 0 failed; 4 ignored")

    def test_a_crash_without_a_result_fails_the_run(self) -> None:
        self.add_program("crash", "printf 'half a line'; exit 134")
        self.add_program("suite", PASSING_BINARY)

        output = self.execute("tools/run-suites", "crash", ";", "suite", ";", status=1)

        self.assertIn("half a line\n", output)
        self.assertIn("exit status 134: crash\ntotal: FAILED. 10 passed", output)

    def test_a_command_without_its_semicolon_is_not_skipped(self) -> None:
        self.assertIn("incomplete", self.execute("tools/run-suites", "suite", status=2))

    def test_the_run_does_not_wait_for_a_leaked_process(self) -> None:
        self.add_program("suite", f"({shutil.which('sleep')} 60; echo woke) &")

        with self.start_two_suites() as process:
            output, _ = process.communicate()
            os.killpg(process.pid, signal.SIGKILL)

        self.assertNotIn("woke", output)

    def test_an_interrupt_ends_the_whole_run(self) -> None:
        self.add_program("suite", "echo started; kill -INT 0")

        with self.start_two_suites() as process:
            output, _ = process.communicate()

        self.assertEqual(process.returncode, -signal.SIGINT, output)

    def start_two_suites(self) -> subprocess.Popen[str]:
        """Starts the script in its own process group, with SIGINT enabled even in a background job."""
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        self.addCleanup(signal.signal, signal.SIGINT, previous)

        command = [str(ROOT / "tools/run-suites"), *[str(self.directory / "suite"), ";"] * 2]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
