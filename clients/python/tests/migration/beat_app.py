"""A Celery application whose RedBeat scheduler records each of its ticks."""

import os

from celery import Celery
from celery.signals import before_task_publish
from redbeat import RedBeatScheduler
from redis_servers import connect

import redlockd.redis_py

redlockd.redis_py.install()

port = int(os.environ["REDIS_PORT"])
journal = connect(port)
app = Celery(broker=f"redis://127.0.0.1:{port}/1")
app.conf.update(
    beat_max_loop_interval=0.2,
    beat_schedule={"job": {"task": "job", "schedule": 0.2}},
    redbeat_lock_timeout=5,
    redbeat_redis_url=f"redis://127.0.0.1:{port}/0",
)


class Scheduler(RedBeatScheduler):
    def setup_schedule(self):
        super().setup_schedule()
        journal.sadd("started", os.getpid())

    def tick(self, **options):
        delay = super().tick(**options)
        journal.rpush("ticks", os.getpid())
        return delay


@before_task_publish.connect
def count_task(**_):
    journal.incr(f"tasks:{os.getpid()}")
