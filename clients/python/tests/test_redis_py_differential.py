"""Gives seeded call sequences to redis-py's lock and to the drop-in, and compares the outcomes."""

import contextlib
import itertools
import random
import unittest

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

    def test_the_test_double(self):
        with contextlib.closing(Deployment()) as deployment, FakeService().client() as client:
            self.compare(deployment, client)
