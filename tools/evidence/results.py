"""Runs commands, and stores their output under a hash of the code."""

import hashlib
import os
import re
import shlex
import subprocess
from pathlib import Path

from .model import Check, EvidenceError

#: Correcting the manual, a parser or one test must not discard hours of results.
NOT_CODE = ("*.md", "docs", "bench/micro", "tools/evidence", "tests")

#: No check uses the packaging, the CI scripts or the client benchmarks.
NOT_CHECKED = (".ci", ".github", "bench/clients", "deploy", "tools/deb", "tools/pgo", "tools/release")

#: The variables of toolchains and package managers. Others, such as `BINARY`, `LEASES` or `MAKEFLAGS`,
#: could change what a check tests.
INHERITED_VARIABLES = re.compile(
    r"PATH|HOME|USER|LANG|TMPDIR|CC|CFLAGS|LD_LIBRARY_PATH|OPT_LEVEL|PYTHON"
    r"|(CARGO|RUST|GO|JAVA_|MAVEN_|NPM_|PIP_|CONDA|MAMBA|SSL_|XDG_).*"
    r"|(HTTPS?|ALL|NO)_PROXY|.*_CA_(BUNDLE|CERTS)",
    re.IGNORECASE,
)


class CodeChangedError(Exception):
    """The working tree changed during a run, so no further result can be stored."""


def hash_code(root: Path) -> str:
    """Hashes the working tree, including uncommitted changes and new files."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--"]
    names = subprocess.check_output([*command, *(f":!{path}" for path in NOT_CODE + NOT_CHECKED)], cwd=root)

    digest = hashlib.sha256()
    for name in sorted(names.split(b"\0")):
        file = root / os.fsdecode(name)
        if file.is_file():
            digest.update(name + b"\0" + hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:12]


class Results:
    """The outputs for the current code. Only that of a successful command has the suffix `.log`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.code_hash = hash_code(root)
        self.directory = root / "target/evidence" / self.code_hash

    def pending(self, check: Check) -> list[str]:
        return [command for command in check.commands if not self._log(command).exists()]

    def has_failed(self, check: Check) -> bool:
        return any(self._log(command).with_suffix(".failed").exists() for command in self.pending(check))

    def rows(self, check: Check) -> list[list[str]]:
        """Returns the cells of a check that has no pending command."""
        return check.parse("\n".join(self._read(check, command) for command in check.commands))

    def complete(self, check: Check) -> None:
        """Runs the pending commands, up to the first that fails or has unexpected output."""
        for command in check.commands:
            if not self._log(command).exists():
                print(f"{check.name}: {command}", flush=True)
                self._run(command)
            self._read(check, command)

    def _log(self, command: str) -> Path:
        name = re.sub(r"[^\w=]+", "-", command).strip("-")
        return self.directory / f"{name}.log"

    def _read(self, check: Check, command: str) -> str:
        log = self._log(command)
        output = log.read_text(encoding="utf-8", errors="replace")

        # A sum over all commands would hide one that printed no figures.
        try:
            check.parse(output)
        except EvidenceError as error:
            raise EvidenceError(f"cannot parse {log}: {error}; correct the parser or delete the file") from error
        return output

    def _run(self, command: str) -> None:
        log = self._log(command)
        running = log.with_suffix(f".{os.getpid()}.running")
        environment = {name: value for name, value in os.environ.items() if INHERITED_VARIABLES.fullmatch(name)}

        self.directory.mkdir(parents=True, exist_ok=True)
        with running.open("wb") as output:
            status = subprocess.call(shlex.split(command), cwd=self.root, env=environment, stdout=output, stderr=output)

        if hash_code(self.root) != self.code_hash:
            raise CodeChangedError(f"the code changed during `{command}`; see `git status`, and start again")
        if status != 0:
            failed = running.replace(log.with_suffix(".failed"))
            raise EvidenceError(f"`{command}` exited with status {status}; see {failed}")
        running.replace(log)
