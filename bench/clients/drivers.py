"""Builds the `conformance` drivers, whose protocol tests/clients/README.md describes."""

from __future__ import annotations

import os
import shlex
import sys

from servers import ROOT, BenchmarkError
from workers import build_go_program

# Seconds for which a driver may stay silent while a command is in flight, including its startup.
DRIVER_TIMEOUT = 60.0


def build_driver(language: str) -> list[str]:
    """Builds the Rust, Python, Node.js or Go driver, and returns the command that starts it."""
    if language == "rust":
        if "RUST_HOLDER" not in os.environ:
            raise BenchmarkError("RUST_HOLDER is not set; set it to `redlockd-bench holder`")
        return shlex.split(os.environ["RUST_HOLDER"])

    source = ROOT / "clients" / language
    if language == "python":
        # `-m` searches the working directory first, so that directory selects the library.
        cache = f"PYTHONPYCACHEPREFIX={ROOT}/target/pycache"
        return ["env", "-C", str(source), cache, sys.executable, "-m", "redlockd.conformance"]
    if language == "node":
        return ["node", str(source / "conformance.js")]
    return build_go_program(source / "cmd/conformance", "go-driver")
