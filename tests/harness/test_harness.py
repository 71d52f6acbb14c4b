"""Tests that the harness hides no failure and leaves nothing behind."""

import os
import re
import signal
import sys
from pathlib import Path
from subprocess import CompletedProcess
from unittest import mock

from . import PATIENT, REPO, CheckFailed, Proxy, SandboxTest, execute, one_server, run, scrape, wait_until

SCRIPT = """
import os
from harness import Redis, require, run_check

def check(sandbox):
    print(Redis(sandbox).process.pid, sandbox.directory)
    {ending}

run_check(check)
"""


class Harness(SandboxTest):
    def test_the_documented_example_passes(self) -> None:
        (example,) = re.findall(r"```python\n(.*?)```", (REPO / "tests/README.md").read_text(), re.DOTALL)
        (self.directory / "test_example.py").write_text(example)

        result = self.python("-m", "unittest", "test_example")

        self.assertRegex(result.stderr, r"Ran 1 test.*\n+OK\n")

    def test_a_missing_metric_or_a_failed_scrape_fails_the_check(self) -> None:
        proxy = one_server(self.sandbox, *PATIENT).proxy
        self.assertEqual(proxy.values("redlock_waiters"), [0])

        self.assertRaisesRegex(CheckFailed, "exports redlock_waiter$", proxy.values, "redlock_waiter")
        for path in ["/missing", "/livez"]:
            self.assertRaisesRegex(CheckFailed, "^cannot scrape", scrape, proxy.status_url + path)

        proxy.process.stop()
        self.assertRaisesRegex(CheckFailed, "^cannot scrape", wait_until, proxy.scrape, "a retry hides the failure")

    def test_a_proxy_that_exits_ends_the_wait(self) -> None:
        self.assertRaisesRegex(CheckFailed, "exited with status", Proxy(self.sandbox, "serve", "--unknown").start)

    def test_a_command_inherits_no_setting(self) -> None:
        with mock.patch.dict(os.environ, REDLOCKD_SERVER="inherited", KUBECONFIG="inherited"):
            self.assertNotIn("=inherited", run("env"))

    def test_a_script_reports_its_result_and_cleans_up(self) -> None:
        exit_codes = {"pass": 0, "require(False, 'it passes')": 1, "os.kill(os.getpid(), 15)": 128 + signal.SIGTERM}
        for ending, exit_code in exit_codes.items():
            with self.subTest(ending):
                result = self.python("-c", SCRIPT.format(ending=ending))
                self.assertEqual(result.returncode, exit_code, result.stderr)
                self.assertEqual("--- redis-" in result.stderr, exit_code == 1)

                pid, directory = result.stdout.splitlines()[0].split(" ", 1)
                self.assertRaises(ProcessLookupError, os.kill, int(pid), 0)
                self.assertFalse(Path(directory).exists())

    def python(self, *arguments: str) -> CompletedProcess[str]:
        env = {"PYTHONPATH": str(REPO / "tests"), "REDLOCKD": str(self.sandbox.binary)}
        return execute(sys.executable, "-B", *arguments, env=env, cwd=self.directory)
