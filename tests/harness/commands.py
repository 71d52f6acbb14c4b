"""Runs commands to their end, without the caller's settings."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from .conditions import CheckFailed

REPO = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ.get("REDLOCKD", REPO / "target/release/redlockd")).resolve()
#: In seconds. It allows for a first Maven build.
COMMAND_TIMEOUT = 600

_KEPT_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "TMPDIR", "RUST_BACKTRACE")


class CommandError(CheckFailed):
    """A command with an unexpected exit code."""


def environment(additions: Mapping[str, str] | None) -> dict[str, str]:
    """Returns a child's variables. The caller's could lead to a real proxy or Kubernetes cluster."""
    kept = {name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ}
    return {**kept, "KUBECONFIG": os.devnull, **(additions or {})}


def inherited_variables() -> dict[str, str]:
    """Returns the caller's variables except those that redlockd reads, as `env` for a toolchain."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("REDLOCK", "OTEL_"))}


def execute(
    *words: object,
    stdin: str = "",
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    timeout: float = COMMAND_TIMEOUT,
) -> subprocess.CompletedProcess[str]:
    """Runs a command, and returns its exit code and both its outputs."""
    command = [str(word) for word in words]
    return subprocess.run(
        command, input=stdin, env=environment(env), cwd=cwd, capture_output=True, text=True, timeout=timeout
    )


def run(
    *words: object, stdin: str = "", env: Mapping[str, str] | None = None, cwd: Path | None = None, exit_code: int = 0
) -> str:
    """Runs a command that must exit with `exit_code`, and returns its standard output."""
    result = execute(*words, stdin=stdin, env=env, cwd=cwd)
    if result.returncode != exit_code:
        output = result.stdout + result.stderr
        raise CommandError(f"{words[0]} exited with {result.returncode}, expected {exit_code}:\n{output}")
    return result.stdout


def create_certificate(directory: Path, name: str = "IP:127.0.0.1") -> tuple[Path, Path]:
    """Writes and returns `tls.crt` and `tls.key`, self-signed for the subject alternative name `name`."""
    certificate = directory / "tls.crt"
    key = directory / "tls.key"

    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=redlockd"
    extensions = ["-addext", f"subjectAltName={name}", "-addext", "basicConstraints=critical,CA:FALSE"]
    run("openssl", *request.split(), *extensions, "-keyout", key, "-out", certificate)
    return certificate, key
