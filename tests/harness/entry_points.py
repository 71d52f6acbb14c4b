"""Gives a unit test or a script its sandbox, and prints the logs after a failure."""

from __future__ import annotations

import os
import signal
import sys
import time
import traceback
import unittest
from collections.abc import Callable
from pathlib import Path

from .commands import BINARY
from .sandbox import Sandbox

_STARTED = time.monotonic()
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class SandboxTest(unittest.TestCase):
    """A test with its own `sandbox` and `directory`."""

    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult:
        result = result or self.defaultTestResult()
        earlier_problems = len(result.failures + result.errors)

        # Unlike `addCleanup`, this also cleans up after Ctrl-C.
        with Sandbox() as sandbox:
            self.sandbox = sandbox
            self.directory = sandbox.directory
            super().run(result)
            if len(result.failures + result.errors) > earlier_problems:
                sandbox.print_logs()
        return result


def step(text: str) -> None:
    """Prints a script's progress."""
    print(f"[{time.monotonic() - _STARTED:6.1f} s] {text}", flush=True)


def binary_argument() -> Path:
    """Returns the binary that a script's first argument names, or else `BINARY`."""
    return Path(sys.argv[1]) if len(sys.argv) > 1 else BINARY


def run_check(check: Callable[[Sandbox], None], binary: Path = BINARY) -> None:
    """Runs a script's check, and exits with 1 if it fails. The check may raise `unittest.SkipTest`."""
    if not binary.is_file() or not os.access(binary, os.X_OK):
        sys.exit(f"no binary at {binary}: build it with Cargo, or name another")
    for number in _SIGNALS:
        signal.signal(number, _exit_on_signal)

    try:
        _run_in_sandbox(check, binary.resolve())
    except unittest.SkipTest as reason:
        print(f"skipped: {reason}")
    except Exception:
        traceback.print_exc()
        print("0 passed, 1 failed")
        sys.exit(1)
    else:
        print("1 passed, 0 failed")


def _run_in_sandbox(check: Callable[[Sandbox], None], binary: Path) -> None:
    with Sandbox(binary=binary) as sandbox:
        try:
            check(sandbox)
        except Exception:
            sandbox.print_logs()
            raise
        finally:
            _ignore_signals()


def _exit_on_signal(number: int, _frame: object) -> None:
    _ignore_signals()
    sys.exit(128 + number)


def _ignore_signals() -> None:
    """Keeps a signal from interrupting the cleanup."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
