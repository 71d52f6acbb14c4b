"""Installs the archive that ARCHIVE names in an empty home directory. Also runs on macOS."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

from harness import REPO, SandboxTest, inherited_variables

ARCHIVE = Path(os.environ["ARCHIVE"]).resolve()
VERSION = ARCHIVE.name.split("-")[1]
# Long enough to compile the Rust client on a busy machine.
TIMEOUT_SECONDS = 1200


def code_blocks(markdown: str) -> list[str]:
    return re.findall(r"^```\w*\n(.*?)^```$", markdown, re.DOTALL | re.MULTILINE)


def documented(text: str) -> str:
    """Returns the only code block of the installation instructions that contains `text`."""
    clients = (REPO / "clients/README.md").read_text().partition("## Installing a release file")[2]
    page = (REPO / "docs/installation.md").read_text() + clients.partition("\n## ")[0]
    [block] = [block for block in code_blocks(page) if text in block]
    return block


class Installation(SandboxTest):
    """A test whose directory has the documented script `with-redlockd`, and a `bin` that is first on PATH."""

    def setUp(self) -> None:
        self.home = self.directory
        (self.home / "bin").mkdir()
        (self.home / "tmp").mkdir()
        self.write("with-redlockd", documented("redlockd dev"))

        self.environment = inherited_variables()
        self.environment["PATH"] = f"{self.home}/bin:{os.environ['PATH']}"
        self.environment["TMPDIR"] = f"{self.home}/tmp"

    def write(self, name: str, text: str) -> Path:
        file = self.home / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def write_program(self, name: str, script: str) -> None:
        self.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)

    def copy_release_file(self, pattern: str) -> Path:
        [file] = ARCHIVE.parent.glob(pattern)
        return Path(shutil.copy(file, self.home))

    def unpack(self, archive: Path = ARCHIVE, into: str = "bin") -> None:
        self.shell(f"mkdir -p {into}; tar -xzf '{archive}' --strip-components 1 -C {into}")

    def shell(self, script: str, exit_code: int = 0) -> str:
        """Runs a script, checks its exit code, and returns both its outputs."""
        with subprocess.Popen(
            ["sh", "-ec", script],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
            except BaseException:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
                raise

        self.assertEqual(process.returncode, exit_code, output)
        return output

    def assert_takes_a_lock(self, command: str = "redlockd acquire orders/42") -> None:
        """Runs `command` with a new proxy. It must print its fencing token."""
        self.assertRegex(self.shell(f"sh with-redlockd {command}"), r"token +[1-9]\d+")
