"""What a program's exit does to the `at_most_every` period of a running job."""

import importlib.util
import os
import subprocess
import sys
import unittest
from pathlib import Path

from mock_case import MockTestCase

PRELUDE = """
import asyncio, signal, sys, threading, time, redlockd
default_timeout = redlockd.engine._WORK_TIMEOUT
redlockd.engine._WORK_TIMEOUT = 600
client = redlockd.Client.from_environment()
job = client.lock("a", at_most_every=200)
"""

DAEMON = """
started = threading.Event()
def work():
    with job:
        started.set()
        time.sleep(600)
threading.Thread(target=work, daemon=True).start()
started.wait()
"""

PENDING_TASK = """
async def work():
    async with redlockd.aio.lock("a", at_most_every=200):
        loop.stop()
        await asyncio.sleep(600)
loop = asyncio.new_event_loop()
task = loop.create_task(work())
loop.run_forever()
"""

# These programs end as uvicorn does, without exit hooks. Their work outlasts its notice.
SLOW_THREAD = """
lease = redlockd.try_lock("a", at_most_every=200, notice=0)
started = threading.Event()
def work():
    with lease:
        started.set()
        lease.lost.wait()
        time.sleep(0.5)
        {result}
threading.Thread(target=work).start()
started.wait()
redlockd.close()
signal.raise_signal(signal.SIGTERM)
"""

SLOW_TASK = """
async def work(started):
    async with redlockd.aio.lock("a", at_most_every=200, notice=0):
        started.set()
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            await asyncio.sleep(0.5)
            {result}
async def main():
    started = asyncio.Event()
    task = asyncio.create_task(work(started))
    await started.wait()
    await redlockd.aio.close()
    signal.raise_signal(signal.SIGTERM)
asyncio.run(main())
"""

CLOSING_TASK = """
async def main():
    lease = await redlockd.aio.try_lock("a", at_most_every=200)
    await redlockd.aio.close()
    await lease.release()
asyncio.run(main())
"""


def on_sigterm(action: str) -> str:
    return f"signal.signal(signal.SIGTERM, lambda *_: {action})\nwith job: signal.raise_signal(signal.SIGTERM)"


class ShutdownTest(MockTestCase):
    def kept_for(self, program: str) -> float:
        """Returns the seconds for which the program's release keeps the lock unavailable."""
        proxy = self.start()
        environment = {**os.environ, "REDLOCKD_SERVER": proxy.url}
        command = [sys.executable, "-c", PRELUDE + program]
        subprocess.run(command, env=environment, capture_output=True, check=False, timeout=60)
        return float(proxy.messages("Release")[-1].get("keepFor", "0s")[:-1])

    def test_work_that_the_exit_cuts_short_ends_its_period(self) -> None:
        for program in (on_sigterm("sys.exit(0)"), on_sigterm("sys.exit(client.close())"), PENDING_TASK):
            with self.subTest(program):
                self.assertEqual(self.kept_for(program), 0)

    def test_finished_work_keeps_its_period(self) -> None:
        for program in ("with job: sys.exit(0)", on_sigterm("client.close()"), "job.acquire()"):
            with self.subTest(program):
                self.assertGreater(self.kept_for(program), 100)

    def test_a_daemon_thread_keeps_its_lock_for_one_ttl(self) -> None:
        for program in (DAEMON, DAEMON + "redlockd.engine._WORK_TIMEOUT = 0.1\nclient.close()"):
            with self.subTest(program):
                self.assertTrue(0 < self.kept_for(program) <= 10)

    def test_close_leaves_time_to_end_the_period_before_docker_kills(self) -> None:
        # The notice must not add to the wait. SIGALRM ends the program without its exit hook.
        job = 'job = client.lock("a", at_most_every=200, notice=4)'
        stop = "redlockd.engine._WORK_TIMEOUT = default_timeout\nsignal.alarm(10)\nclient.close()\nsignal.alarm(0)"
        self.assertLessEqual(self.kept_for(job + DAEMON + stop), 10)

    def test_close_waits_for_the_result_of_other_work(self) -> None:
        for program in (SLOW_THREAD, SLOW_TASK):
            with self.subTest(program):
                self.assertEqual(self.kept_for(program.format(result="raise OSError")), 0)
                self.assertGreater(self.kept_for(program.format(result="pass")), 100)

    def test_close_does_not_wait_for_its_caller(self) -> None:
        in_child_task = CLOSING_TASK.replace("redlockd.aio.close()", "asyncio.gather(redlockd.aio.close())")
        for program in ("with job: client.close()", CLOSING_TASK, in_child_task):
            with self.subTest(program):
                self.assertGreater(self.kept_for(program), 100)

    @unittest.skipUnless(importlib.util.find_spec("uvicorn"), "uvicorn is not installed")
    def test_the_uvicorn_example_ends_the_period_of_its_interrupted_job(self) -> None:
        proxy = self.start()
        examples = Path(__file__).parents[1] / "examples"
        command = [sys.executable, "-m", "uvicorn", "--app-dir", examples, "--port", "0", "uvicorn_app:app"]
        environment = {**os.environ, "REDLOCKD_SERVER": proxy.url}

        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as server:
            awaited = {b"page 1", b"Uvicorn running"}
            while awaited and (line := server.stdout.readline()):
                awaited = {text for text in awaited if text not in line}
            server.terminate()
            server.communicate()

        self.assertEqual(proxy.messages("Release"), [{"lockId": "rl1_secret"}])
