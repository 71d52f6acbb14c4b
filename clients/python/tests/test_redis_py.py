"""The drop-in for redis-py's lock: how applications use it, and its failures."""

import asyncio
import hashlib
import os
import signal
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from mock_case import UNAVAILABLE, MockTestCase, override
from mock_proxy import until
from redis_servers import Deployment, redis

import redlockd
from redlockd import clock, redis_py
from redlockd.redis_py.settings import lock_name
from redlockd.redis_py.timed_lease import TimedLease
from redlockd.testing import FakeService

LockError = redis.exceptions.LockError
LockNotOwnedError = redis.exceptions.LockNotOwnedError

PRELUDE = """
import os, signal, sys, redis, redlockd.redis_py
redlockd.redis_py.install()
r = redis.Redis("127.0.0.1", int(os.environ["REDIS_PORT"]))
key = sys.argv[1]
"""


class DropInCase(MockTestCase):
    flags = ()

    @classmethod
    def setUpClass(cls):
        cls.deployment = Deployment(*cls.flags)
        cls.addClassCleanup(cls.deployment.close)
        cls.redis = cls.deployment.redis

    def setUp(self):
        super().setUp()
        self.locks = self.deployment.client
        self.key = self.id()
        self.name = f"shop/0/{self.key}"

    def lock(self, stage="redlockd", suffix="", **options):
        lock_class = redis_py.Lock.configured(stage=stage, namespace="shop", client=self.locks)
        return self.redis.lock(self.key + suffix, lock_class=lock_class, **options)

    def hold(self, stage="redlockd", suffix="", token=None, **options):
        lock = self.lock(stage, suffix, **options)
        self.assertTrue(lock.acquire(blocking_timeout=20, token=token))
        return lock

    def start_program(self, program, stage="redlockd"):
        command = [sys.executable, "-c", PRELUDE + program, self.key]
        process = self.enter(subprocess.Popen(command, env=self.deployment.environment(stage)))
        self.addCleanup(process.kill)
        return process


class Applications(DropInCase):
    def test_a_lock_outlives_its_process(self):
        program = "r.lock(key, timeout=240).acquire(); r.lock(key + 'long', timeout=600).acquire()"
        self.assertEqual(self.start_program(program).wait(), 0)
        self.assertFalse(self.lock().acquire(blocking=False))
        self.assertFalse(self.lock(suffix="long").acquire(blocking=False))

    def test_a_lock_that_nobody_releases_expires(self):
        first = self.hold(timeout=0.5)
        second = self.hold(timeout=60)
        self.assertGreater(second.fencing_token, first.fencing_token)
        self.assertRaises(LockNotOwnedError, first.reacquire)
        self.assertRaises(LockNotOwnedError, first.release)
        self.assertTrue(second.owned())

    def test_a_worker_in_any_stage_releases_by_token_or_by_name(self):
        stages = ("redis", "both", "redlockd")
        for holder, releaser in [(one, other) for one in stages for other in stages]:
            with self.subTest(holder=holder, releaser=releaser):
                other = self.lock(releaser)
                self.hold(holder, token="job", timeout=3_600)
                self.assertRaises(LockNotOwnedError, other.do_release, "another job")
                self.assertTrue(self.lock("both").locked())
                other.do_release("job")
                self.assertFalse(self.lock("both").locked())

                self.hold(holder, timeout=60)
                self.assertIs(other.force_release(), True)
                self.assertIs(other.force_release(), False)

    def test_a_release_by_name_spares_the_next_holder(self):
        first = self.hold(timeout=60)
        successor = self.lock(timeout=60)

        def change_holders(_):
            first.release()
            successor.acquire()

        with patch.object(self.redis, "delete", change_holders):
            self.assertFalse(self.lock("both").force_release())
        self.assertTrue(successor.owned())

    def test_a_token_alone_owns_and_releases_but_does_not_extend(self):
        earlier = self.hold(token="host", timeout=0.5)
        self.hold(token="host", timeout=60)
        copy = self.lock(timeout=60)
        copy.local.token = b"host"

        for lock in (earlier, copy):
            self.assertTrue(lock.owned())
            self.assertRaisesRegex(LockError, "token alone", lock.extend, 1)
        earlier.release()
        self.assertFalse(copy.locked())

    def test_a_forked_child_and_an_exit_hook_can_release(self):
        program = """
import atexit
lock = r.lock(key, timeout=60)
lock.acquire()
if os.fork() == 0:
    lock.extend(600)
    lock.release()
    os._exit(0)
assert os.wait()[1] == 0 and lock.acquire(blocking=False)
redlockd.close()
atexit.register(lock.release)
"""
        self.assertEqual(self.start_program(program, "both").wait(), 0)
        self.assertFalse(self.lock("both").locked())

    def test_install_covers_earlier_objects_and_separates_databases(self):
        earlier = redis.lock.Lock(self.redis, self.key)
        with FakeService().as_default() as service, self.deployment.connect(db=3) as other:
            self.addCleanup(redis_py.uninstall)
            redis_py.install(stage="redlockd", namespace="shop")
            with earlier, other.lock(self.key, blocking=False):
                self.assertIsNotNone(service.holder(self.name))
                self.assertIsNotNone(service.holder(f"shop/3/{self.key}"))
                self.assertFalse(self.redis.exists(self.key))

        redis_py.uninstall()
        with earlier:
            self.assertTrue(self.redis.exists(self.key))

    def test_custom_scripts_and_excessive_timeouts_are_refused(self):
        lock = self.hold(timeout=60)
        lock.lua_extend = lock.lua_reacquire = lock.lua_release = self.redis.register_script("return 1")
        self.assertRaisesRegex(redlockd.Invalid, "lua_extend", lock.extend, 1)
        self.assertRaisesRegex(redlockd.Invalid, "lua_reacquire", lock.reacquire)
        self.assertRaisesRegex(redlockd.Invalid, "lua_release", lock.acquire)
        self.assertRaisesRegex(redis.ResponseError, "max_hold", self.lock(timeout=1e7).acquire)


class BeyondTheMaximumTtl(DropInCase):
    flags = "--limits-max-ttl", "4s", "--limits-default-ttl", "4s"

    def test_locks_last_for_as_long_as_they_would_in_redis(self):
        program = "with r.lock(key, timeout=3600) as lock: signal.raise_signal(signal.SIGSTOP); lock.reacquire()"
        frozen = self.start_program(program)
        os.waitpid(frozen.pid, os.WUNTRACED)

        unlimited = self.hold(suffix="unlimited")
        long = self.hold(suffix="long", timeout=3_600)
        extended = self.hold(suffix="extended", timeout=4)
        extended.extend(600)
        extended_hold = self.hold(suffix="extended hold", timeout=4.5)
        extended_hold.extend(600)
        reacquired = self.hold("both", suffix="reacquired", timeout=4)
        self.locks.close()

        started = time.monotonic()
        ending = self.hold(suffix="ending", timeout=4)
        ending.extend(2)
        while ending.locked():
            reacquired.reacquire()
            time.sleep(0.2)
        self.assertGreater(time.monotonic() - started, 5.9)

        for lock in (unlimited, long, extended, extended_hold, reacquired):
            self.assertTrue(lock.owned(), lock.name)
            lock.release()
            self.assertFalse(lock.locked(), lock.name)
        self.assertFalse(self.lock().acquire(blocking=False))
        frozen.send_signal(signal.SIGCONT)
        self.assertEqual(frozen.wait(), 0)


class Failures(DropInCase):
    def setUp(self):
        super().setUp()
        self.service = FakeService()
        self.locks = self.enter(self.service.client())

    def test_an_outage_ends_an_unlimited_wait_and_leaves_no_key(self):
        self.service.is_available = False
        self.assertRaises(redis.ConnectionError, self.lock("both").acquire)
        self.assertFalse(self.redis.exists(self.key))

    def test_a_short_outage_is_retried_and_a_denial_is_not(self):
        denied = 403, {"code": "permission_denied"}
        self.locks = self.client(self.start(override(acquire=[UNAVAILABLE, denied])))
        self.assertRaises(redis.exceptions.NoPermissionError, self.lock().acquire)

    def test_the_wait_ends_at_the_last_poll_of_redis_py(self):
        proxy = self.start()
        self.locks = self.client(proxy)
        with self.lock(sleep=60, blocking_timeout=50):
            self.assertNotIn("wait", proxy.messages("Acquire")[0])

    def test_the_first_stage_needs_no_proxy(self):
        self.service.is_available = False
        self.hold("redis").release()
        self.assertTrue(self.hold("redis").force_release())

    def test_a_failed_release_frees_the_key_at_once_and_the_lease_later(self):
        lock = self.hold("both")
        self.service.is_available = False
        self.assertRaises(redis.ConnectionError, lock.release)
        self.assertFalse(self.redis.exists(self.key))

        self.service.is_available = True
        until("the release", lambda: not lock.locked())

    def test_the_loss_of_either_half_frees_the_other(self):
        for lose in (lambda: self.service.lose(self.name), lambda: self.redis.delete(self.key)):
            for notice in ("release", "reacquire"):
                lock = self.hold("both", timeout=60)
                lose()
                self.assertRaises(LockNotOwnedError, getattr(lock, notice))
                self.assertFalse(lock.locked())

    def test_a_key_that_ends_before_the_grant_is_taken_again_unless_a_rival_has_it(self):
        acquire = TimedLease.acquire
        for timeout in (60, None):
            for rival in (False, True):

                def acquire_late(*arguments, rival=rival):
                    self.redis.delete(self.key)
                    if rival:
                        self.redis.set(self.key, "rival")
                    return acquire(*arguments)

                lock = self.lock("both", timeout=timeout)
                with patch.object(TimedLease, "acquire", acquire_late):
                    self.assertIs(lock.acquire(blocking=False), not rival)
                self.assertIs(self.lock().locked(), not rival)
                self.assertEqual(self.redis.get(self.key), b"rival" if rival else lock.local.token)
                lock.force_release()

    def test_a_waiter_has_no_key_until_it_has_the_lease(self):
        for timeout in (60, None):
            for rival in (False, True):
                self.service.hold(self.name)
                lock = self.lock("both", timeout=timeout, blocking_timeout=30, thread_local=False)
                with ThreadPoolExecutor() as threads:
                    acquire = threads.submit(lock.acquire)
                    until("the waiter", lambda: self.service._table._queue)
                    self.assertFalse(self.redis.exists(self.key))
                    if rival:
                        self.redis.set(self.key, "rival")
                        self.service.free(self.name)
                        self.hold().release()
                        self.assertFalse(acquire.done())
                        self.redis.delete(self.key)
                    else:
                        self.service.free(self.name)

                self.assertTrue(acquire.result())
                self.assertTrue(lock.owned())
                lock.release()

    def test_a_wait_that_times_out_or_is_cancelled_leaves_neither_lock(self):
        async def cancel():
            lock_class = redis_py.AsyncLock.configured(stage="both", namespace="shop", client=self.locks)
            async with self.deployment.connect(module=redis.asyncio) as client:
                acquire = asyncio.create_task(client.lock(self.key, lock_class=lock_class).acquire())
                await asyncio.to_thread(until, "the waiter", lambda: self.service._table._queue)
                # The grant arrives while the loop is blocked.
                self.service.free(self.name)
                until("the grant", lambda: self.service.holder(self.name))
                acquire.cancel()
                await asyncio.wait([acquire])

        self.service.hold(self.name)
        self.assertFalse(self.lock("both").acquire(blocking_timeout=0.15))
        self.assertFalse(self.redis.exists(self.key))

        asyncio.run(cancel())
        until("both releases", lambda: not self.lock("both").locked())

    def test_a_slow_release_keeps_the_token_of_the_next_task(self):
        class Overtaken(redis_py.AsyncLock.configured(stage="redlockd", namespace="shop", client=self.locks)):
            async def do_release(self, token):
                await super().do_release(token)
                await asyncio.create_task(self.acquire())

        async def is_owned_after_a_handover():
            async with self.deployment.connect(module=redis.asyncio) as client:
                lock = Overtaken(client, self.key, timeout=60)
                await lock.acquire()
                await lock.release()
                return await lock.owned()

        self.assertTrue(asyncio.run(is_owned_after_a_handover()))

    def test_an_extension_adds_to_the_remaining_time_or_replaces_it(self):
        now = clock.now
        for seconds, replace_ttl, end in ((100, False, 200), (250, True, 250), (50, True, 50)):
            lock = self.hold(suffix=str(end), timeout=100)
            lock.extend(seconds, replace_ttl)
            for offset, is_owned in ((end - 30, True), (end + 1, False)):
                with patch.object(clock, "now", lambda offset=offset: now() + offset):
                    self.assertIs(lock.owned(), is_owned)


class Settings(unittest.TestCase):
    def test_the_stage_and_the_namespace_are_required(self):
        with patch.dict(os.environ, clear=True):
            for stage in (None, "Both"):
                self.assertRaisesRegex(redlockd.Invalid, "_STAGE", redis_py.install, stage=stage, namespace="a")
            for name in (None, "a/b", "a" * 65, "a\n"):
                self.assertRaisesRegex(redlockd.Invalid, "_NAMESPACE", redis_py.install, stage="both", namespace=name)

    def test_the_name_mapping_never_changes(self):
        for key in ("lock:é {a}", "a" * 400, ""):
            self.assertEqual(lock_name("shop", 2, key.encode()), f"shop/2/{key}")
        for key in (b"a" * 401, "é".encode() * 201, b"a\nb", "\x85".encode(), b"\xff", b"sha256:x"):
            self.assertEqual(lock_name("shop", 0, key), f"shop/0/sha256:{hashlib.sha256(key).hexdigest()}")
