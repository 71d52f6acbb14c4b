"""Runs the code blocks of docs/one-redis-server.md, with this sandbox's addresses in their text."""

import itertools
import os
import shlex
import subprocess
import sys
from pathlib import Path

from harness import (
    PATIENT,
    REPO,
    TIMEOUT,
    DevProxy,
    Process,
    Redis,
    SandboxTest,
    code_block,
    require,
    run,
    start_proxy,
    wait_until,
)

PAGE = "docs/one-redis-server.md"

#: The application around the page's code. Each of its two invoices takes until a line or the end of the input arrives.
SHOP = """
import os
import sys

from redis import Redis

redis = Redis.from_url(os.environ["REDIS_URL"])

def unbilled_orders():
    return [1, 2]

def send_invoice(order):
    print("invoice", order, flush=True)
    sys.stdin.readline()
"""
WHOLE_JOB = "invoice 1\ninvoice 2\n"


def replace(text: str, documented: str, actual: str) -> str:
    require(documented in text, f"{documented} is in {text}")
    return text.replace(documented, actual)


class OneRedisServer(SandboxTest):
    def setUp(self) -> None:
        self.redis = Redis(self.sandbox)
        self.worker_numbers = itertools.count()
        path = [str(self.sandbox.binary.parent), str(Path(sys.executable).parent), os.environ["PATH"]]
        # PYTHONPATH replaces the page's `pip install`.
        self.variables = {
            "PATH": os.pathsep.join(path),
            "PYTHONPATH": str(REPO / "clients/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "REDIS_URL": self.redis.url,
        }

        (self.directory / "shop.py").write_text(SHOP)
        for name in ("before.py", "both.py", "after.py", "test_job.py"):
            (self.directory / name).write_text(code_block(PAGE, "python", f"# {name}\n"))

    def shell(self, script: str) -> str:
        return run("sh", "-ec", script, env=self.variables, cwd=self.directory)

    def deploy(self) -> None:
        """Follows step 1. The harness runs `redlockd serve`, so that it can choose its ports and stop it."""
        configuration = replace(code_block(PAGE, "toml"), "redis://redis-1:6379", self.redis.url)
        (self.directory / "redlockd.toml").write_text(replace(configuration, "0.0.0.0:50051", "127.0.0.1:0"))

        *preparation, serve = code_block(PAGE, "sh", "redlockd serve").splitlines()
        self.shell("\n".join(["export REDLOCKD_NODES_TIMEOUT=20s", *preparation]))
        self.proxy = start_proxy(self.sandbox, *shlex.split(serve)[1:], *PATIENT)

        _, export = code_block(PAGE, "sh", "pip install").splitlines()
        name, value = replace(export, "http://proxy-1:50051", self.proxy.url).removeprefix("export ").split("=")
        self.variables[name] = value

    def run_job(self, version: str) -> str:
        return self.shell(f"python -c 'import {version}; {version}.run_job()'")

    def start_job(self, version: str) -> Process:
        """Starts a worker, and waits until it is in the middle of its first invoice."""
        command = [sys.executable, "-c", f"import {version}; {version}.run_job()"]
        name = f"worker-{next(self.worker_numbers)}"
        worker = self.sandbox.spawn(name, command, self.variables, stdin=subprocess.PIPE)
        worker.wait_until(lambda: worker.find("^invoice 1"), f"{version} starts the job")
        return worker

    def finish_job(self, worker: Process) -> str:
        worker.communicate(timeout=TIMEOUT)  # closes its input
        return worker.log.read_text()

    def test_only_workers_that_skip_the_version_with_both_locks_overlap(self) -> None:
        self.deploy()
        versions = ("before", "both", "after")

        for holder in versions:
            worker = self.start_job(holder)
            for rival in versions:
                with self.subTest(holder=holder, rival=rival):
                    self.assertEqual(self.run_job(rival), WHOLE_JOB if {holder, rival} == {"before", "after"} else "")
            if holder != "before":
                self.assertIn(f":{worker.pid}", self.shell(code_block(PAGE, "sh", "redlockd get")))
            self.assertEqual(self.finish_job(worker), WHOLE_JOB)

        self.assertEqual(self.run_job("both"), WHOLE_JOB, "every version has released its locks")

    def test_a_restart_stops_the_job_and_grants_no_lock_until_the_quarantine_ends(self) -> None:
        self.deploy()
        # A shorter lease ends sooner. The file `lost` shows when the worker has noticed that.
        job = self.directory / "after.py"
        job.write_text(replace(job.read_text(), "ttl=30", "ttl=6, on_lost=lambda *_: open('lost', 'w').close()"))
        worker = self.start_job("after")

        self.redis.kill()
        self.redis.start()

        def read_record() -> str:
            return self.redis.command("-n", 1, "GET", "redlockd:member")

        wait_until(lambda: "joining=" in read_record(), "the quarantine starts")
        self.assertIn(" max_ttl_ms=60000 ", read_record())
        self.assertRaisesRegex(OSError, "status 503", self.proxy.call, "Acquire", name="invoices")

        worker.wait_until((self.directory / "lost").exists, "the worker loses its lease")
        output = self.finish_job(worker)
        self.assertIn("RuntimeError: the lock is lost", output)
        self.assertNotIn("invoice 2", output)

        self.shell("redlockd nodes end-quarantine")
        self.proxy.wait_until_ready()
        self.assertEqual(self.run_job("after"), WHOLE_JOB)

    def test_the_job_runs_in_development(self) -> None:
        flags = shlex.split(code_block(PAGE, "sh", "redlockd dev").removeprefix("redlockd dev"))
        self.variables["REDLOCKD_SERVER"] = DevProxy(self.sandbox, *flags, *PATIENT).url

        self.assertEqual(self.run_job("after"), WHOLE_JOB)

    def test_the_unit_test_needs_no_proxy(self) -> None:
        self.variables["REDLOCKD_SERVER"] = f"http://127.0.0.1:{self.sandbox.reserve_port()}"

        self.shell("python -c 'import test_job; test_job.test_the_job_is_skipped_while_another_worker_runs_it()'")
