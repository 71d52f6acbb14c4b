"""Gives seeded call sequences to redis-py's lock and to the drop-in, and compares the outcomes."""

import asyncio
import contextlib
import importlib.util
import itertools
import random
import subprocess
import sys
import time
import unittest
from pathlib import Path

from awaited import awaited
from mock_proxy import until
from redis_servers import IS_FULL, Deployment, redis

from redlockd.redis_py import AsyncLock, Lock
from redlockd.testing import FakeService

SEEDS = range(20 if IS_FULL else 2)
STEPS = 50
WEIGHTS = {
    "acquire": 12,
    "block": 2,
    "release": 5,
    "by token": 2,
    "owned": 5,
    "locked": 3,
    "extend": 6,
    "reacquire": 3,
    "expire": 1,
}


def run_step(choices, action, locks):
    """Makes one call. Only `expire` lets a lock time out, so the machine's speed changes no result."""
    index = choices.randrange(len(locks))
    lock = locks[index]
    if action == "acquire":
        token = choices.choice([None, None, f"é{index}", index])
        return lock.acquire(blocking=choices.choice([None, False, True]), token=token)
    if action == "block":
        with lock:
            return lock.owned()
    if action == "by token":
        return lock.do_release(choices.choice(locks).local.token or "unknown")
    if action == "extend":
        return lock.extend(choices.choice([100, 250.5, 4_000, 0, -1e6]), replace_ttl=choices.random() < 0.5)
    if action == "expire":
        lock.extend(0.05, replace_ttl=True)
        return until("the expiry", lambda: not lock.locked())
    return getattr(lock, action)()


def run_sequence(seed, client, name, lock_class):
    choices = random.Random(seed)
    timeouts = [choices.choice([120, 200.5]), 3_600, choices.choice([None, None, 0, -1])]
    locks = [
        client.lock(name, timeout, sleep=0.001, blocking_timeout=0.003, lock_class=lock_class) for timeout in timeouts
    ]

    outcomes = []
    for action in choices.choices(list(WEIGHTS), WEIGHTS.values(), k=STEPS):
        try:
            outcome = run_step(choices, action, locks)
        except redis.RedisError as error:
            outcome = type(error), isinstance(error, redis.exceptions.LockError) and str(error)
        outcomes.append((action, repr(outcome), [lock.local.token is None for lock in locks]))
    return outcomes


class Differential(unittest.TestCase):
    def compare(self, deployment, client):
        names = map(str, itertools.count())
        with awaited(deployment.connect) as async_redis, deployment.connect(decode_responses=True) as blocking:
            for seed, (server, drop_in) in itertools.product(SEEDS, [(blocking, Lock), (async_redis, AsyncLock)]):
                expected = run_sequence(seed, server, next(names), None)
                self.assertIn(("acquire", "True"), [outcome[:2] for outcome in expected])

                for stage in ("redis", "both", "redlockd"):
                    with self.subTest(seed=seed, stage=stage, lock=drop_in.__name__):
                        lock_class = drop_in.configured(stage=stage, namespace="shop", client=client)
                        self.assertEqual(run_sequence(seed, server, next(names), lock_class), expected)

    def test_one_redis(self):
        with contextlib.closing(Deployment()) as deployment:
            self.compare(deployment, deployment.client)

    def test_every_timeout_above_the_maximum_ttl(self):
        with contextlib.closing(Deployment("--limits-max-ttl", "1m")) as deployment:
            self.compare(deployment, deployment.client)

    def test_the_test_double(self):
        with contextlib.closing(Deployment()) as deployment, FakeService().client() as client:
            self.compare(deployment, client)


class EventLoops(unittest.TestCase):
    """Each case runs on redis-py itself and in every stage, and must have the same outcome."""

    STAGES = ("unchanged", "redis", "both", "redlockd")
    #: One timeout below the proxy's maximum TTL, and one above it.
    TIMEOUTS = (4, 5)

    @classmethod
    def setUpClass(cls):
        cls.deployment = Deployment("--limits-max-ttl", "4s", "--limits-default-ttl", "4s")
        cls.addClassCleanup(cls.deployment.close)

    def lock(self, server, stage, name, timeout):
        drop_in = Lock if server is self.deployment.redis else AsyncLock
        lock_class = None
        if stage != "unchanged":
            lock_class = drop_in.configured(stage=stage, namespace="shop", client=self.deployment.client)
        return server.lock(f"{self.id()} {name}", timeout, lock_class=lock_class)

    def hold_all(self):
        """Returns a holder for each stage and timeout. One in `redlockd` makes a waiter in `both` queue."""
        holders = {}
        for case in itertools.product(self.STAGES, self.TIMEOUTS):
            holders[case] = self.lock(self.deployment.redis, "redlockd" if case[0] == "both" else case[0], case, 600)
            holders[case].acquire()
        return holders

    async def wait_on_blocked_loop(self, blocked, work):
        """Checks that each waiter still has its lock `work` seconds after its acquire has returned."""

        async def wait(lock):
            is_acquired = await lock.acquire()
            await asyncio.sleep(work)
            return is_acquired, await lock.owned()

        holders = self.hold_all()
        async with self.deployment.connect(module=redis.asyncio) as server:
            waiters = asyncio.gather(*(wait(self.lock(server, case[0], case, case[1])) for case in holders))
            await asyncio.sleep(0.55)
            for holder in holders.values():
                holder.release()
            time.sleep(blocked)  # noqa: ASYNC251
            self.assertEqual(dict(zip(holders, await waiters)), dict.fromkeys(holders, (True, True)))

    def test_a_grant_expires_on_a_blocked_asyncio_loop(self):
        asyncio.run(self.wait_on_blocked_loop(blocked=5.5, work=0))

    def test_a_grant_ages_on_a_blocked_asyncio_loop(self):
        asyncio.run(self.wait_on_blocked_loop(blocked=3.5, work=1.7))

    @unittest.skipUnless(importlib.util.find_spec("gevent"), "gevent is not installed")
    def test_a_grant_and_the_wait_expire_on_a_blocked_gevent_loop(self):
        with contextlib.ExitStack() as stack:
            waiters = {}
            for (stage, timeout), holder in self.hold_all().items():
                command = [sys.executable, Path(__file__).with_name("gevent_waiter.py"), holder.name, str(timeout)]
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
                waiter = stack.enter_context(subprocess.Popen(command, env=self.deployment.environment(stage), **pipes))
                self.assertEqual(waiter.stdout.readline(), "blocked\n")
                holder.release()
                waiters[stage, timeout] = waiter

            time.sleep(15)  # This outlasts the wait and the 10 s of retries after it.
            for case, waiter in waiters.items():
                self.assertEqual(waiter.communicate()[0], "True True\n", case)

    def test_calls_that_are_not_awaited_keep_their_order(self):
        async def start(call):
            task = asyncio.ensure_future(call)
            await asyncio.sleep(0)
            return task

        async def run(stage):
            # With several connections, redis-py itself keeps the order only most of the time.
            async with self.deployment.connect(module=redis.asyncio, single_connection_client=True) as server:
                first, second = (self.lock(server, stage, stage, 600) for _ in range(2))
                async with first:  # This loads the scripts.
                    await first.extend(1)

                await first.acquire()
                calls = [await start(first.extend(1)), await start(first.release())]
                is_acquired = await second.acquire(blocking=False)
                calls.append(await start(second.release()))
                return is_acquired, await first.locked(), await asyncio.gather(*calls)

        for stage in self.STAGES * 5:
            self.assertEqual(asyncio.run(run(stage)), (True, False, [True, None, None]), stage)

    def test_a_release_that_is_not_awaited_outlasts_its_loop(self):
        async def start_release(server, stage):
            lock = self.lock(server, stage, stage, 600)
            async with lock:  # This loads the script.
                pass
            await lock.acquire()
            release = asyncio.ensure_future(lock.release())
            await asyncio.sleep(0)

            # This is what `asyncio.run` does at its end.
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.wait([release])
            await server.aclose()

        for stage in self.STAGES:
            server = self.deployment.connect(module=redis.asyncio, single_connection_client=True, socket_timeout=None)
            asyncio.run(start_release(server, stage))
            observer = self.lock(self.deployment.redis, "both", stage, 600)
            until(f"the release in {stage}", lambda observer=observer: not observer.locked())
