"""Runs all faults, or those that the arguments name."""

import os
import sys
from contextlib import suppress

from harness import CheckFailed, Sandbox, require, require_namespaces, run_check, step

from .faults import FAULTS, Fault
from .trial import Trial
from .ways import Programs


def run_faults(programs: Programs, faults: list[Fault]) -> list[Trial]:
    """Returns the failed trials, and prints their logs."""
    with Sandbox() as sandbox:
        trials, tasks = [], []
        for fault in faults:
            trials.append(Trial(sandbox.enter_context(Sandbox()), fault))
            tasks.append(trials[-1].start(programs))
            # A trial keeps the processors busy until its failovers have ended. The next one overlaps the rest.
            trials[-1].is_calm.wait()

        for trial, task in zip(trials, tasks, strict=True):
            task.result()
            result = "failed" if trial.problems else "passed"
            step(f"{trial.fault.name} {result}; its control took up to {trial.slowest_control:.2f} s")
            if trial.problems:
                trial.sandbox.print_logs()
        return [trial for trial in trials if trial.problems]


def check(sandbox: Sandbox) -> None:
    require_namespaces()
    names = sys.argv[1:] or [fault.name for fault in FAULTS]
    faults = [fault for fault in FAULTS if fault.name in names]
    require(len(faults) == len(names), f"each argument is one of {[fault.name for fault in FAULTS]}")

    programs = Programs(sandbox.directory)
    step("the drivers are built")

    # The servers have their default timeouts, so they must not wait behind a compiler.
    with suppress(PermissionError):
        os.nice(-10)
    failed = run_faults(programs, faults)

    if failed and all(trial.may_repeat() for trial in failed):
        step("every failed trial only missed time limits on a busy machine, so they run once more")
        failed = run_faults(programs, [trial.fault for trial in failed])

    if failed:
        lines = [f"{trial.fault.name}: {problem}" for trial in failed for problem in trial.problems]
        raise CheckFailed("\n".join(["", *lines]))


run_check(check)
