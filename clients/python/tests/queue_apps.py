"""A Celery or taskiq application with one task, which takes a lock only on request."""

import os

import redis
import redis.asyncio

import redlockd.redis_py

if os.environ["REDLOCKD_STAGE"] != "unchanged":
    redlockd.redis_py.install()

URL = os.environ["BROKER_URL"]


def work(result_key: str, takes_lock: bool) -> None:
    with redis.Redis.from_url(URL) as client:
        token = None
        if takes_lock:
            with client.lock("work", timeout=3_600) as lock:
                token = getattr(lock, "fencing_token", None)
        client.set(result_key, token or 0)


async def work_async(result_key: str, takes_lock: bool) -> None:
    async with redis.asyncio.Redis.from_url(URL) as client:
        token = None
        if takes_lock:
            async with client.lock("work", timeout=3_600) as lock:
                token = getattr(lock, "fencing_token", None)
        await client.set(result_key, token or 0)


if os.environ["WORKER_KIND"] == "taskiq":
    from taskiq_redis import RedisStreamBroker

    broker = RedisStreamBroker(URL, consumer_id="0")
    broker.register_task(work_async, "work")
else:
    from celery import Celery

    app = Celery(broker=URL)
    app.conf.worker_enable_remote_control = False
    app.task(name="work")(work)
