"""A test case whose PATH has only basic tools and stand-ins, so that nothing is installed."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class MachineTest(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)

        self.log = self.directory / "calls"
        self.log.touch()
        for name in ["awk", "bash", "env", "make", "sed", "sort", "wc"]:
            (self.directory / name).symlink_to(shutil.which(name))
        self.add_program("uname", "echo Linux")
        self.add_program("id", "echo 0")

    def add_program(self, name: str, script: str = "") -> None:
        program = self.directory / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)

    def add_recorder(self, name: str, script: str = "") -> None:
        """Adds a program that appends its command line to $CALLS, and then runs `script`."""
        self.add_program(name, f'echo "{name} $*" >> "$CALLS"\n{script}')

    def calls(self) -> list[str]:
        return self.log.read_text().splitlines()

    def execute(self, *command: str, status: int = 0) -> str:
        """Runs a command in the repository, checks its exit status and returns all its output."""
        result = subprocess.run(
            command,
            cwd=ROOT,
            env={"PATH": str(self.directory), "CALLS": self.log, "CARGO_TARGET_DIR": self.directory},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        self.assertEqual(result.returncode, status, result.stdout)
        return result.stdout
