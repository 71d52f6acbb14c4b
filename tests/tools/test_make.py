"""Tests how the Makefile uses tools/need, and that it works on macOS."""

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

    def test_every_target_in_the_help_is_phony(self) -> None:
        listed = re.findall(r"^  (\S+)", self.execute("make", "help-all"), re.MULTILINE)
        phony = " ".join(line for line in makefile_lines() if line.startswith(".PHONY:"))

        # A pattern rule cannot be phony.
        self.assertEqual(set(listed) - set(phony.split()), {"prove-NAME"})

    def test_no_makefile_has_syntax_that_make_3_81_lacks(self) -> None:
        self.assertEqual([line for line in makefile_lines() if NEWER_SYNTAX.search(line)], [])


def makefile_lines() -> list[str]:
    """Returns the lines of the Makefile and its included files, without comments."""
    included = re.findall(r"^include (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    text = "".join((ROOT / name).read_text() for name in ["Makefile", *included])
    return [line for line in text.replace("\\\n", " ").splitlines() if not line.startswith("#")]
