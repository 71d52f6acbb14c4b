"""Runs a check's commands, and stores their output under the hash of its inputs."""

import hashlib
import os
import re
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

from .inputs import hash_files, hash_inputs
from .model import Check, EvidenceError
from .published import Published

#: The variables of toolchains and package managers. Others, such as `BINARY`, `LEASES` or `MAKEFLAGS`,
#: could change what a check tests.
INHERITED_VARIABLES = re.compile(
    r"PATH|HOME|USER|LANG|TMPDIR|CC|CFLAGS|LD_LIBRARY_PATH|OPT_LEVEL|PYTHON"
    r"|(CARGO|RUST|GO|JAVA_|MAVEN_|NPM_|PIP_|CONDA|MAMBA|SSL_|XDG_).*"
    r"|(HTTPS?|ALL|NO)_PROXY|.*_CA_(BUNDLE|CERTS)",
    re.IGNORECASE,
)


class CodeChangedError(Exception):
    """A check's inputs changed during a run, so its result cannot be stored."""


class Results:
    """The outputs for the current code. Only that of a successful command has the suffix `.log`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.directory = root / "target/evidence"
        self._files = hash_files(root)
        self._hashes: dict[tuple[str, ...], str] = {}

        manifest = (root / "Cargo.toml").read_text(encoding="utf-8")
        self._version: str = re.findall(r'^version = "(.+)"', manifest, re.MULTILINE)[0]

    def hash(self, uses: Sequence[str]) -> str:
        """Returns the hash of a check's inputs, as they were at the start of the run."""
        key = tuple(uses)
        if key not in self._hashes:
            self._hashes[key] = hash_inputs(self._files, uses)
        return self._hashes[key]

    def fingerprint(self, check: Check) -> str:
        """Returns a hash of the check's inputs and commands."""
        return hashlib.sha256("\n".join([self.hash(check.uses), *check.commands]).encode()).hexdigest()[:12]

    def pending(self, check: Check) -> list[str]:
        return [command for command in check.commands if not self._log(check, command).exists()]

    def has_failed(self, check: Check) -> bool:
        return any(self._log(check, command).with_suffix(".failed").exists() for command in self.pending(check))

    def outcome(self, check: Check) -> Published | None:
        """Returns the result to publish, or `None` if the check has neither finished nor failed."""
        if self.has_failed(check):
            rows = None
        elif self.pending(check):
            return None
        else:
            output = "\n".join(self._read(check, command) for command in check.commands)
            rows = [" | ".join(cells) for cells in check.parse(output)]
        return Published(self._version, self.fingerprint(check), check.seeds, rows)

    def complete(self, check: Check) -> None:
        """Runs the pending commands, up to the first that fails or has unexpected output."""
        for command in check.commands:
            if not self._log(check, command).exists():
                print(f"{check.name}: {command}", flush=True)
                self._run(check, command)
            self._read(check, command)

    def _log(self, check: Check, command: str) -> Path:
        name = re.sub(r"[^\w=]+", "-", command).strip("-")
        return self.directory / self.hash(check.uses) / f"{name}.log"

    def _read(self, check: Check, command: str) -> str:
        log = self._log(check, command)
        output = log.read_text(encoding="utf-8", errors="replace")

        # A sum over all commands would hide one that printed no figures.
        try:
            check.parse(output)
        except EvidenceError as error:
            raise EvidenceError(f"cannot parse {log}: {error}; correct the parser or delete the file") from error
        return output

    def _run(self, check: Check, command: str) -> None:
        log = self._log(check, command)
        running = log.with_suffix(f".{os.getpid()}.running")
        environment = {name: value for name, value in os.environ.items() if INHERITED_VARIABLES.fullmatch(name)}

        self._require_same_inputs(check)
        log.parent.mkdir(parents=True, exist_ok=True)
        with running.open("wb") as output:
            status = subprocess.call(shlex.split(command), cwd=self.root, env=environment, stdout=output, stderr=output)

        self._require_same_inputs(check)
        if status != 0:
            failed = running.replace(log.with_suffix(".failed"))
            raise EvidenceError(f"`{command}` exited with status {status}; see {failed}")
        running.replace(log)

    def _require_same_inputs(self, check: Check) -> None:
        if hash_inputs(hash_files(self.root), check.uses) != self.hash(check.uses):
            raise CodeChangedError(f"the inputs of {check.name} changed; see `git status`, and start again")
