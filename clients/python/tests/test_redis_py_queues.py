"""Real Celery and taskiq workers run their tasks without locks while redlockd grants none."""

import contextlib
import importlib.util
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import uuid
from pathlib import Path

from mock_proxy import until
from redis_servers import IS_FULL, Deployment

if not all(map(importlib.util.find_spec, ("celery", "gevent", "taskiq_redis"))):
    raise unittest.SkipTest("Celery, gevent or taskiq is not installed")

from celery import Celery

CELERY = "celery -A queue_apps worker --concurrency 1 --without-gossip --without-mingle --without-heartbeat"
COMMANDS = {
    "prefork": f"{CELERY} --pool prefork",
    "gevent": f"{CELERY} --pool gevent",
    "taskiq": "taskiq worker queue_apps:broker --workers 1",
}
STAGES = ["redis", "both", "redlockd", *(["unchanged"] if IS_FULL else [])]

#: Seconds of each outage. A Celery worker takes its mutex when it connects, and then every 100 s.
OUTAGE = 110 if IS_FULL else 0


class Worker:
    """A worker process with a database of its own."""

    def __init__(
        self, stack: contextlib.ExitStack, deployment: Deployment, database: int, kind: str, stage: str
    ) -> None:
        self.kind = kind
        self.stage = stage
        self._deployment = deployment
        self._database = database
        self._url = f"redis://127.0.0.1:{deployment.port}/{database}"
        self._log = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "log"

        process = subprocess.Popen(
            [sys.executable, "-m", *COMMANDS[kind].split()],
            cwd=Path(__file__).parent,
            env={**deployment.environment(stage), "BROKER_URL": self._url, "WORKER_KIND": kind},
            stdout=stack.enter_context(self._log.open("w")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        stack.enter_context(process)
        stack.callback(os.killpg, process.pid, signal.SIGKILL)

    def run_task(self, takes_lock: bool) -> int:
        """Returns the fencing token that the task got, or 0."""
        key = uuid.uuid4().hex
        with self._deployment.connect(db=self._database) as client:
            if self.kind == "taskiq":
                message = {"task_id": key, "task_name": "work", "labels": {}, "args": [key, takes_lock], "kwargs": {}}
                client.xadd("taskiq", {"data": json.dumps(message)})
            else:
                with Celery(broker=self._url) as app, app.connection_for_write() as connection:
                    app.send_task("work", (key, takes_lock), connection=connection)

            try:
                return int(until("the task", lambda: client.get(key), 120))
            except AssertionError:
                raise AssertionError(f"{self.kind} in {self.stage} ran no task:\n{self.read_log()}") from None

    def read_log(self) -> str:
        return self._log.read_text()


class TaskQueues(unittest.TestCase):
    def run_tasks_without_locks(self, workers: list[Worker], seconds: float) -> None:
        end = time.monotonic() + seconds
        while True:
            # taskiq takes its lock after a message, so only a second one shows the effect.
            for worker in workers * 2:
                worker.run_task(takes_lock=False)
                self.assertNotRegex(worker.read_log(), "redlockd: |will fail in the stages|reaches only the key")
            if time.monotonic() >= end:
                return
            time.sleep(2)

    def test_tasks_run_through_a_proxy_outage_and_a_redis_restart(self) -> None:
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        deployment = stack.enter_context(contextlib.closing(Deployment()))
        databases = (each for each in itertools.count() if each != deployment.DATABASE)

        deployment.proxy.end()
        workers = []
        for kind, stage in itertools.product(COMMANDS, STAGES):
            workers.append(Worker(stack, deployment, next(databases), kind, stage))
            self.run_tasks_without_locks(workers[-1:], 0)

        deployment.restart_proxy()
        for worker in workers:
            self.assertEqual(worker.run_task(takes_lock=True) > 0, worker.stage in ("both", "redlockd"))
            self.assertNotIn("Traceback", worker.read_log())

        deployment.proxy.end()
        self.run_tasks_without_locks(workers, OUTAGE)

        # The quarantine after this restart lasts 5 minutes, which is longer than the wait for a task.
        deployment.restart_proxy()
        deployment.restart_redis()
        self.run_tasks_without_locks(workers, OUTAGE)
