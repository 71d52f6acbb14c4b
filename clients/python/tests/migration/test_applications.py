"""RedBeat, django-redis and Celery's broker client, which create their locks themselves."""

import contextlib
import itertools
import subprocess
import sys
import unittest

import django.conf
from django.core.cache import caches
from kombu.transport.redis import PrefixedStrictRedis
from mock_proxy import until
from redbeat.schedulers import LUA_EXTEND_TO_SCRIPT
from redis_servers import Deployment

from redlockd import redis_py


class Applications(unittest.TestCase):
    def setUp(self):
        # RedBeat's timeout exceeds the maximum TTL, as it does with the defaults of both.
        deployment = Deployment("--limits-max-ttl", "4s", "--limits-default-ttl", "4s")
        self.deployment = self.enterContext(contextlib.closing(deployment))
        self.redis = deployment.redis
        self.addCleanup(redis_py.uninstall)

    def start_scheduler(self, stage):
        command = [sys.executable, "-m", "celery", "-q", "-A", "beat_app", "beat", "-S", "beat_app:Scheduler"]
        scheduler = self.enterContext(subprocess.Popen(command, env=self.deployment.environment(stage)))
        self.addCleanup(scheduler.kill)
        until("the scheduler to start", lambda: self.redis.sismember("started", scheduler.pid), 120)
        return scheduler

    def wait_for_tasks(self, scheduler, count):
        key = f"tasks:{scheduler.pid}"
        self.redis.set(key, 0)
        until("scheduled tasks", lambda: int(self.redis.get(key)) >= count, 60)

    def test_one_of_two_redbeat_schedulers_runs_in_and_between_all_stages(self):
        active = self.start_scheduler("redis")
        self.wait_for_tasks(active, 1)
        expected = [active.pid]

        for index, stage in enumerate(["redis", "both", "both", "redlockd", "redlockd", "both", "redis"]):
            standby = self.start_scheduler(stage)
            self.wait_for_tasks(active, 30)  # These outlast the lock's timeout.
            ticks = self.redis.lrange("ticks", 0, -1)
            self.assertEqual([int(pid) for pid, _ in itertools.groupby(ticks)], expected)

            if index % 2:
                active.terminate()
            else:
                active.kill()
            active = standby
            expected.append(active.pid)
            self.wait_for_tasks(active, 1)

    def test_the_script_of_redbeat_replaces_the_remaining_time(self):
        redis_py.install(stage="redlockd", namespace="shop", client=self.deployment.client)
        lock = self.redis.lock("redbeat::lock", timeout=1_500)
        lock.lua_extend = self.redis.register_script(LUA_EXTEND_TO_SCRIPT)
        lock.acquire()
        lock.extend(1)
        until("the lock to end", lambda: not lock.locked())

    def test_django_redis_takes_the_locks_of_each_stage(self):
        location = f"redis://127.0.0.1:{self.deployment.port}/0"
        backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": location, "KEY_PREFIX": "site"}
        django.conf.settings.configure(CACHES={"default": backend})
        cache = caches["default"]
        client = self.deployment.client

        for stage in ("redis", "both", "redlockd"):
            redis_py.install(stage=stage, namespace="shop", client=client)
            with cache.lock("report", timeout=60):
                self.assertFalse(cache.lock("report").acquire(blocking=False))
                self.assertEqual(bool(self.redis.keys("site:1:report")), stage != "redlockd")
                self.assertEqual(client.leader("shop/0/site:1:report") is not None, stage != "redis")
            self.assertFalse(cache.lock("report").locked())

    def test_the_name_includes_the_key_prefix_of_the_broker(self):
        redis_py.install(stage="both", namespace="shop", client=self.deployment.client)
        with PrefixedStrictRedis("127.0.0.1", self.deployment.port, global_keyprefix="site:") as broker:
            with broker.lock("report", timeout=300):
                self.assertTrue(self.redis.exists("site:report"))
                self.assertIsNotNone(self.deployment.client.leader("shop/0/site:report"))
