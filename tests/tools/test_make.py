"""Tests the Makefile with a stand-in for Cargo."""

import re

from machine import ROOT, MachineTest

# Make 3.81 silently ignores most of these.
NEWER_SYNTAX = re.compile(
    r"\.(SHELLFLAGS|ONESHELL|RECIPEPREFIX|EXTRA_PREREQS|WAIT)\b"
    r"|\$\((file|let|intcmp) "
    r"|^(undefine |define \S+ *[:+?]?=|\w+ *(!|::+)=|\S.*(&:|: private ))"
)

# Answers `--list` with a test for each line of the lists of `make test`.
LIST_TESTS = """case "$*" in *--list) sed 's/$/: test/' tests/quick-*.txt ;; esac"""


class Makefile(MachineTest):
    def setUp(self) -> None:
        super().setUp()
        self.add_program("cargo", LIST_TESTS)
        self.add_program("curl")
        self.add_program("ps")

    def test_run_and_test_name_the_missing_homebrew_formula(self) -> None:
        self.add_program("uname", "echo Darwin")

        for target in ["run", "test"]:
            self.assertIn("brew install redis\n", self.execute("make", target, status=2))

    def test_a_macos_archive_needs_no_profile(self) -> None:
        self.add_program("uname", "echo Darwin")

        self.assertIn(f"tools/release/archive {self.directory}/dist ", self.execute("make", "-n", "archive"))

    def test_run_accepts_valkey(self) -> None:
        self.add_program("valkey-server")
        self.add_recorder("debug/redlockd")

        self.execute("make", "run", "ARGS=--nodes 3")

        self.assertEqual(self.calls(), ["debug/redlockd dev --nodes 3"])

    def test_test_accepts_valkey(self) -> None:
        self.add_program("valkey-server")
        self.add_recorder("cargo", LIST_TESTS)

        self.execute("make", "test")

        runs = [call for call in self.calls() if "--no-fail-fast" in call and "--list" not in call]
        self.assertEqual([re.findall(r"--test (\w+)", run) for run in runs], [["paused"], ["servers"], ["sim"]])

    def test_a_failure_names_the_seed_of_the_slow_node(self) -> None:
        self.add_program("redis-server")
        self.add_program("cargo", f'{LIST_TESTS}\ncase "$*" in *cli::*) exit 101 ;; esac')

        output = self.execute("make", "test", "SLOW_NODE_SEED=7", status=2)

        self.assertIn("exit status 101: SLOW_NODE_SEED=7 ", output)

    def test_test_raises_only_a_low_limit_on_open_files(self) -> None:
        self.add_program("redis-server")
        self.add_program("cargo", f"{LIST_TESTS}\nulimit -Sn")

        for before, after in [("256", "4096"), ("2000", "2000")]:
            output = self.execute("/bin/sh", "-c", f"ulimit -Sn {before}; make test")
            self.assertEqual(output.splitlines()[-2], after)

    def test_a_failure_inside_a_pipeline_fails_the_target(self) -> None:
        self.add_program("grep")
        self.execute("make", "mutants")

        self.add_program("cargo", "exit 101")
        self.execute("make", "mutants", status=2)

    def test_a_skipped_step_of_a_client_fails_only_if_toolchains_are_required(self) -> None:
        make = ["make", "--old-file=target/venv/ready", "test-clients", "NEED_CLIENTS=true", "CLIENT_CHECKS=check"]

        self.add_program("check", "echo 'skipped: mypy'")
        self.assertIn("skipped: mypy", self.execute(*make))
        self.execute(*make, "REQUIRE_TOOLCHAINS=1", status=2)

        self.add_program("check", "echo '# skipped 0'")
        self.execute(*make, "REQUIRE_TOOLCHAINS=1")

        self.add_program("check", "exit 1")
        self.execute(*make, status=2)

    def test_ci_runs_each_command_of_test_rust_once(self) -> None:
        script = (ROOT / ".ci/run").read_text()
        steps = re.findall(r"^step test(?:-slow|-rust)? make (.*)", script, re.MULTILINE)

        commands = [command for step in steps for command in self.cargo_tests(*step.split())]

        self.assertTrue(commands)
        self.assertEqual(commands, self.cargo_tests("test-rust"))

    def test_test_slow_runs_the_tests_on_real_servers_that_test_omits(self) -> None:
        for target, mode in [("test", "only"), ("test-slow", "except")]:
            pattern = rf"run-listed {mode} tests/quick-servers.txt [^;]* --test servers \\;"
            self.assertRegex(self.execute("make", "-n", target), pattern)

    def test_every_target_in_the_help_is_phony(self) -> None:
        listed = re.findall(r"^  (\S+)", self.execute("make", "help-all"), re.MULTILINE)
        phony = " ".join(line for line in makefile_lines() if line.startswith(".PHONY:"))

        # A pattern rule cannot be phony.
        self.assertEqual(set(listed) - set(phony.split()), {"prove-NAME"})

    def test_no_makefile_has_syntax_that_make_3_81_lacks(self) -> None:
        self.assertEqual([line for line in makefile_lines() if NEWER_SYNTAX.search(line)], [])

    def cargo_tests(self, *arguments: str) -> list[list[str]]:
        """Returns the commands with which make would run Rust tests."""
        commands = re.findall(r"cargo test [^;\n]*", self.execute("make", "-n", *arguments))
        return [command.split() for command in commands if "--no-run" not in command]


def makefile_lines() -> list[str]:
    """Returns the lines of the Makefile and its included files, without comments."""
    included = re.findall(r"^include (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    text = "".join((ROOT / name).read_text() for name in ["Makefile", *included])
    return [line for line in text.replace("\\\n", " ").splitlines() if not line.startswith("#")]
