"""Gives seeded call sequences to redis-py's lock and to the drop-in, and compares the outcomes."""

import asyncio
import contextlib
import gc
import importlib.util
import itertools
import random
import subprocess
import sys
import time
import types
import unittest
from pathlib import Path
from unittest.mock import Mock, patch

from awaited import awaited
from mock_proxy import until
from redis_servers import IS_FULL, Deployment, redis

from redlockd.redis_py import AsyncLock, Lock, drivers
from redlockd.testing import FakeService

try:
    import anyio
except ImportError:
    anyio = None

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
            self.assertEqual(dict(zip(holders, await waiters, strict=True)), dict.fromkeys(holders, (True, True)))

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

        async def run(stage, token):
            # With several connections, redis-py itself keeps the order only most of the time.
            async with self.deployment.connect(module=redis.asyncio, single_connection_client=True) as server:
                first, second = (self.lock(server, stage, stage, 600) for _ in range(2))
                async with first:  # This loads the scripts.
                    await first.extend(1)

                await first.acquire(token=token)
                calls = [await start(first.extend(1)), await start(first.release())]
                is_acquired = await second.acquire(blocking=False, token=token)
                calls.append(await start(second.release()))
                return is_acquired, await first.locked(), await asyncio.gather(*calls)

        for case in itertools.product(self.STAGES * 5, (None, "job")):
            self.assertEqual(asyncio.run(run(*case)), (True, False, [True, None, None]), case)

    def test_a_release_that_is_not_awaited_outlasts_its_loop(self):
        async def start_release(server, stage, token):
            lock = self.lock(server, stage, stage, 600)
            async with lock:  # This loads the script.
                pass
            await lock.acquire(token=token)
            release = asyncio.ensure_future(lock.release())
            await asyncio.sleep(0)

            # This is what `asyncio.run` does at its end.
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.wait([release])
            await server.aclose()

        for stage, token in itertools.product(self.STAGES, (None, "job")):
            server = self.deployment.connect(module=redis.asyncio, single_connection_client=True, socket_timeout=None)
            asyncio.run(start_release(server, stage, token))
            observer = self.lock(self.deployment.redis, "both", stage, 600)
            until(f"the release in {stage}", lambda observer=observer: not observer.locked())


@types.coroutine
def call_at_await(work, index, function):
    """Runs a coroutine, and calls `function` just before it suspends for the time with this index."""
    resume, value = work.send, None
    for count in itertools.count():
        try:
            future = resume(value)
        except StopIteration as finished:
            return finished.value
        if count == index:
            function()
        try:
            resume, value = work.send, (yield future)
        except asyncio.CancelledError as error:
            resume, value = work.throw, error


@unittest.skipUnless(anyio, "anyio is not installed")
class Cancellation(unittest.TestCase):
    """Cancels each call at each of its awaits. asyncio cancels once, and anyio again at every later await.

    As with redis-py, only the cancellation may escape, and nothing may be logged. redis-py itself
    frees the lock only if it has already sent its command. The drop-in always does.
    """

    @classmethod
    def setUpClass(cls):
        cls.deployment = Deployment()
        cls.addClassCleanup(cls.deployment.close)
        gc.freeze()  # This keeps the collection after each case short.
        cls.addClassCleanup(gc.unfreeze)
        cls.names = map(str, itertools.count())
        with cls.deployment.redis.lock("scripts", timeout=60) as lock:
            lock.extend(1)
            lock.reacquire()

    def configure(self, base, stage):
        return base.configured(stage=stage, namespace="shop", client=self.deployment.client)

    def is_locked(self, name, stage="both"):
        return self.configure(Lock, stage)(self.deployment.redis, name).locked()

    async def cancel(self, call, index, canceller):
        """Returns whether the call had an await with this index."""
        with anyio.CancelScope() as scope, contextlib.suppress(*[asyncio.CancelledError] * (canceller == "asyncio")):
            cancel = Mock(side_effect=scope.cancel if canceller == "anyio" else asyncio.current_task().cancel)
            await call_at_await(call, index, cancel)
            await asyncio.sleep(0)
        return cancel.called

    def at_every_await(self, prepare, check, stages=("unchanged", "redis", "both", "redlockd")):
        """Cancels the call that `prepare` returns. `check` runs before the loop can do anything else."""

        async def run(case, index):
            asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
            async with self.deployment.connect(module=redis.asyncio) as server:
                lock_class = None if case.stage == "unchanged" else self.configure(AsyncLock, case.stage)
                lock = server.lock(case.name, 600, lock_class=lock_class)
                with patch.object(server, "evalsha", wraps=server.evalsha) as scripts:
                    was_cancelled = await self.cancel(await prepare(lock, case), index, case.canceller)
                    if was_cancelled and case.stage != "unchanged":
                        check(case)
                    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                        await asyncio.wait(tasks)

                if case.token is not None:  # A second release could free the next holder's lock.
                    self.assertLessEqual(
                        [call.args[0] for call in scripts.call_args_list].count(lock.lua_release.sha), 1
                    )
                return was_cancelled

        # A busy machine can take longer than the real delay.
        with patch.object(drivers, "_MAX_CANCELLATION_DELAY", 20):
            for stage, token, canceller in itertools.product(stages, (None, "job"), ("anyio", "asyncio")):
                for index in itertools.count():
                    logged = []
                    case = types.SimpleNamespace(stage=stage, token=token, canceller=canceller, name=next(self.names))
                    was_cancelled = False
                    with self.subTest(**vars(case), index=index):
                        was_cancelled = asyncio.run(run(case, index))
                        gc.collect()  # asyncio logs the error of a task when it is destroyed.
                        self.assertEqual(logged, [])
                        self.assertTrue(was_cancelled or index > 0)
                    if not was_cancelled:
                        break

    def assert_free(self, case):
        self.assertFalse(self.is_locked(case.name))

    def test_a_release_that_must_first_connect(self):
        async def prepare(lock, case):
            await lock.acquire(token=case.token)
            await lock.redis.connection_pool.disconnect()
            return lock.__aexit__(None, None, None)

        self.at_every_await(prepare, self.assert_free, ("redis", "both"))

    def test_a_block(self):
        async def work(lock):
            try:
                await asyncio.sleep(0.001)
            finally:
                await lock.__aexit__(None, None, None)

        async def prepare(lock, case):
            await lock.acquire(token=case.token)
            return work(lock)

        self.at_every_await(prepare, self.assert_free)

    def test_a_release_by_token_or_by_name(self):
        async def prepare(lock, case):
            self.configure(Lock, case.stage)(self.deployment.redis, case.name, 600).acquire(token="job")
            return lock.do_release(case.token) if case.token else lock.force_release()

        self.at_every_await(prepare, self.assert_free, ("redis", "both", "redlockd"))

    def test_the_release_of_a_subclass_with_a_copied_token(self):
        async def prepare(lock, case):
            class Deleting(type(lock)):
                async def do_release(self, token):
                    await self.redis.delete(self.name)

            await lock.acquire(token=case.token)
            copy = Deleting(lock.redis, lock.name)
            copy.local.token = lock.local.token
            return copy.release()

        self.at_every_await(prepare, self.assert_free, ("both", "redlockd"))

    def test_an_acquire(self):
        async def prepare(lock, case):
            case.lock = lock
            return lock.acquire(token=case.token)

        def check(case):
            if case.lock.local.token is None and case.stage != "redis":
                # As in redis-py, a cancelled SET can leave a key that has the caller's token.
                until("the release", lambda: not self.is_locked(case.name, "redlockd" if case.token else "both"))

        self.at_every_await(prepare, check)

    def test_an_acquire_that_takes_the_key_and_is_refused_the_lease(self):
        async def prepare(lock, case):
            self.configure(Lock, "redlockd")(self.deployment.redis, case.name, 600).acquire()
            return lock.acquire(blocking=False, token=case.token)

        def check(case):
            self.assertTrue(self.is_locked(case.name, "redlockd"))
            if case.token is None:
                self.assertFalse(self.is_locked(case.name, "redis"))

        self.at_every_await(prepare, check, ["both"])

    def test_the_calls_of_a_holder(self):
        async def use(lock):
            self.assertTrue(await lock.extend(1) and await lock.reacquire())
            self.assertTrue(await lock.owned() and await lock.locked())

        async def prepare(lock, case):
            await lock.acquire(token=case.token)
            return use(lock)

        def check(case):
            for stage in {case.stage} if case.stage != "both" else {"redis", "redlockd"}:
                self.assertTrue(self.is_locked(case.name, stage))

        self.at_every_await(prepare, check)

    def test_a_stalled_release_lets_its_caller_go_and_continues(self):
        async def run(stage, token):
            async with self.deployment.connect(module=redis.asyncio) as server:
                lock = self.configure(AsyncLock, stage)(server, next(self.names), 600)
                await lock.acquire(token=token)
                self.deployment.redis.execute_command("CLIENT PAUSE", 60_000, "WRITE")
                try:
                    await self.cancel(lock.__aexit__(None, None, None), 0, "anyio")
                    self.assertTrue(self.deployment.redis.exists(lock.name))
                finally:
                    self.deployment.redis.execute_command("CLIENT UNPAUSE")
                await asyncio.to_thread(until, "the release", lambda: not self.is_locked(lock.name))
                await asyncio.gather(*drivers._tasks, return_exceptions=True)

        for stage, token in itertools.product(("redis", "both"), (None, "job")):
            asyncio.run(run(stage, token))

    def test_task_cancel_during_a_release_that_anyio_has_cancelled_is_raised(self):
        async def run(finish, iterations):
            async def release():
                for _ in range(iterations):
                    await asyncio.sleep(0)
                caller.cancel("shutdown")
                await asyncio.sleep(0.01)

            caller = asyncio.current_task()
            with anyio.CancelScope() as scope, self.assertRaises(asyncio.CancelledError) as raised:
                scope.cancel()
                await finish(release)
            # Otherwise the scope of anyio 4.9 absorbs the error, and the task continues.
            self.assertEqual((raised.exception.args, raised.exception.__context__), (("shutdown",), None))

        driver = drivers.AsyncDriver()
        with patch.object(drivers, "_MAX_CANCELLATION_DELAY", 20):
            for finish, iterations in itertools.product((driver.finish, driver.finish_repeatable), range(10, 14)):
                with self.subTest(finish=finish.__name__, iterations=iterations):
                    asyncio.run(run(finish, iterations))
