"""What a program's exit does to the `at_most_every` period of a running job."""

import os
import subprocess
import sys

from mock_case import MockTestCase

PRELUDE = """
import asyncio, signal, sys, threading, time, redlockd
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


def on_sigterm(action: str) -> str:
    return f"signal.signal(signal.SIGTERM, lambda *_: {action})\nwith job: signal.raise_signal(signal.SIGTERM)"


class ShutdownTest(MockTestCase):
    def kept_for(self, program: str) -> float:
        """Returns the seconds for which the program's release keeps the lock unavailable."""
        proxy = self.start()
        environment = {**os.environ, "REDLOCKD_SERVER": proxy.url}
        subprocess.run([sys.executable, "-c", PRELUDE + program], env=environment, capture_output=True, check=False)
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
        for program in (DAEMON, DAEMON + "client.close()"):
            with self.subTest(program):
                self.assertTrue(0 < self.kept_for(program) <= 10)
