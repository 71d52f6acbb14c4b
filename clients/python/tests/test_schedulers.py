"""`scheduled_once` with several schedulers that start the same job."""

import asyncio
import importlib.util
import unittest
from datetime import timedelta
from unittest.mock import patch

from cluster import Cluster
from mock_proxy import until

import redlockd
from redlockd.schedule import scheduled_once


def requires(package):
    return unittest.skipUnless(importlib.util.find_spec(package), f"{package} is not installed")


class ScheduledOnce(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster()
        cls.addClassCleanup(cls.cluster.end)

    def setUp(self):
        # Each client simulates one host.
        self.machines = [redlockd.Client(self.cluster.url) for _ in range(3)]
        for client in self.machines:
            self.addCleanup(client.close)
        self.runs = []

    def job(self, number):
        """Returns the decorated job for one host."""
        name = self.id()

        @scheduled_once(name, at_most_every=60, client=self.machines[number])
        def job():
            self.runs.append(number)
            return "done"

        return job

    def test_job_runs_on_one_host(self):
        self.assertEqual([self.job(number)() for number in range(3)], ["done", None, None])

    def test_failed_job_frees_the_lock(self):
        @scheduled_once("b", at_most_every=60, client=self.machines[0])
        def fails():
            raise redlockd.Contended("raised by the job")

        with self.assertRaises(redlockd.Contended):
            fails()
        with self.machines[1].lock("b"):
            pass
        with self.assertRaises(TypeError):

            @scheduled_once("c", at_most_every=60)
            async def job(): ...

    def test_coroutine_job_runs_on_one_host_unless_it_fails(self):
        async def job(error):
            if error:
                raise error
            return redlockd.aio.current_lease().name

        async def fire(error=None):
            async with redlockd.aio.Client(self.cluster.url) as client:
                return await redlockd.aio.scheduled_once("async", at_most_every=60, client=client)(job)(error)

        self.assertRaises(redlockd.Contended, asyncio.run, fire(redlockd.Contended("raised by the job")))
        self.assertEqual([asyncio.run(fire()) for _ in range(2)], ["async", None])
        self.assertRaises(TypeError, redlockd.aio.scheduled_once("async", at_most_every=60), print)

    def test_lock_that_arrives_after_the_period_does_not_start_the_job(self):
        def fire(name, period, delay):
            job = scheduled_once(name, at_most_every=period, client=self.machines[0])(self.runs.append)
            with patch("redlockd.schedule.clock") as clock:
                clock.now.side_effect = [100, 100 + delay]
                job(name)

        for period, limit in (timedelta(minutes=1), 60), (0.1, 1), (0, 5):
            with self.assertRaisesRegex(redlockd.Unavailable, "another host may have run"):
                fire(f"late/{limit}", period, limit)
            # The rejected grant has left no hold.
            fire(f"late/{limit}", period, limit - 0.1)
        self.assertEqual(self.runs, ["late/60", "late/1", "late/5"])

    @requires("apscheduler")
    def test_with_apscheduler(self):
        from apscheduler.events import EVENT_JOB_EXECUTED
        from apscheduler.schedulers.background import BackgroundScheduler

        ended = []
        for number in range(3):
            scheduler = BackgroundScheduler()
            scheduler.add_listener(ended.append, EVENT_JOB_EXECUTED)
            scheduler.add_job(self.job(number), "interval", seconds=0.2)
            scheduler.start()
            self.addCleanup(scheduler.shutdown)
        until("the schedulers to have started the job", lambda: len(ended) >= 9)
        self.assertEqual(len(self.runs), 1)

    @requires("celery")
    def test_with_celery_beat(self):
        from celery import Celery, beat
        from celery.contrib.testing.worker import start_worker

        app = Celery("jobs", broker="memory://", backend="cache+memory://")
        app.conf.beat_schedule = {}
        ended = []
        for number in range(3):
            job = self.job(number)

            @app.task(name=f"report-{number}")
            def report(job=job):
                ended.append(job())

            app.conf.beat_schedule[f"report-{number}"] = {"task": report.name, "schedule": 0.2}
        beats = beat.EmbeddedService(app, max_interval=0.1, thread=True, scheduler_cls=beat.Scheduler)
        with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=30):
            beats.start()
            self.addCleanup(beats.stop)
            until("beat to have started the job", lambda: len(ended) >= 9)
        self.assertEqual(len(self.runs), 1)


if __name__ == "__main__":
    unittest.main()
