"""The drop-in for redis-py's lock: how applications use it, and its failures."""

import asyncio
import hashlib
import importlib.util
import itertools
import os
import signal
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from awaited import awaited
from mock_case import UNAVAILABLE, MockTestCase, override
from mock_proxy import lock_service, until
from redis_servers import Deployment, redis

import redlockd
from redlockd import clock, redis_py
from redlockd.redis_py import releases, unsupported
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
        self.addCleanup(redis_py.uninstall)  # A lock in the last stage starts the check of plain commands.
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
        process = self.enterContext(subprocess.Popen(command, env=self.deployment.environment(stage)))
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
            redis_py.install(stage="redlockd", namespace="shop")
            with earlier, other.lock(self.key, blocking=False):
                self.assertIsNotNone(service.holder(self.name))
                self.assertIsNotNone(service.holder(f"shop/3/{self.key}"))
                self.assertEqual(self.redis.keys(self.key), [])

        redis_py.uninstall()
        with earlier:
            self.assertTrue(self.redis.exists(self.key))

    def test_custom_scripts_and_excessive_timeouts_are_refused(self):
        lock = self.hold(timeout=60)
        lock.lua_extend = lock.lua_reacquire = lock.lua_release = self.redis.register_script("return 1")
        self.assertRaisesRegex(redlockd.Invalid, "lua_extend", lock.extend, 1)
        self.assertRaisesRegex(redlockd.Invalid, "lua_reacquire", lock.reacquire)
        self.assertRaisesRegex(redlockd.Invalid, "lua_release", lock.acquire)
        for timeout in (1e7, 1e7, sys.maxsize):
            self.assertRaisesRegex(redis.ResponseError, "limits.max_hold", self.lock(timeout=timeout).acquire)

    def test_the_first_stage_warns_once_about_each_call_that_a_later_one_refuses(self):
        proxy = self.start()
        self.locks = self.client(proxy)
        with patch.object(unsupported, "_logged_kinds", set()), self.assertLogs("redlockd") as logs:
            with self.lock("redis", timeout=400 * 86_400) as lock:
                lock.extend(1)
                lock.reacquire()
            ended = self.hold("redis", timeout=60)
            ended.do_release(ended.local.token)
            self.assertRaises(LockNotOwnedError, ended.reacquire)
            self.assertEqual(logs.output, [])

            for _ in range(2):
                with self.lock("redis", timeout=401 * 86_400) as lock:
                    copy = self.lock("redis", timeout=60)
                    copy.local.token = lock.local.token
                    self.assertTrue(copy.reacquire())
                    lock.lua_extend = self.redis.register_script("return 1")
                    self.assertTrue(lock.extend(1))

        self.assertRegex("\n".join(logs.output), r"\A.*limits.max_hold.*\n.*token alone.*\n.*lua_extend.*\Z")
        self.assertEqual(proxy.accepted, 0)

    def test_a_subclass_with_its_own_do_release_leaves_no_lease(self):
        class Blocking(redis.lock.Lock):
            def do_release(self, token):
                if not self.redis.delete(self.name):
                    raise LockNotOwnedError

        class Async(redis.asyncio.lock.Lock):
            async def do_release(self, token):
                await self.redis.delete(self.name)

        self.addCleanup(redis_py.uninstall)
        clients = {Blocking: self.redis, Async: self.enterContext(awaited(self.deployment.connect))}
        for stage, kind, is_copy in itertools.product(("redis", "both", "redlockd"), clients, (False, True)):
            with self.subTest(stage=stage, kind=kind.__name__, is_copy=is_copy):
                redis_py.install(stage=stage, namespace="shop", client=self.locks)
                lock, copy = (clients[kind].lock(self.key, lock_class=kind) for _ in range(2))
                self.assertTrue(lock.acquire(blocking=False))
                copy.local.token = lock.local.token
                (copy if is_copy else lock).release()
                self.assertFalse(lock.locked())

        lost = self.redis.lock(self.key, lock_class=Blocking)
        self.assertTrue(lost.acquire(blocking=False))
        lost.force_release()
        self.assertRaises(LockNotOwnedError, lost.release)

    def test_a_release_does_not_wait_for_itself(self) -> None:
        class Careful(redis_py.Lock):
            def do_release(self, token: bytes) -> None:
                if self.locked():
                    super().do_release(token)

        for stage in ("redis", "both", "redlockd"):
            lock_class = Careful.configured(stage=stage, namespace="shop", client=self.locks)
            with patch.object(releases, "wait") as wait, lock_class(self.redis, self.key, timeout=60):
                pass
            wait.assert_not_called()

    def test_locks_that_only_resemble_those_of_a_broker_move(self):
        lock_class = redis_py.Lock.configured(stage="redlockd", namespace="shop", client=self.locks)
        pipeline = self.redis.pipeline()
        for client, name, moves in (
            (self.redis, "unacked_mutex", False),
            (pipeline, "autoclaim:a", False),
            (self.redis, "my_unacked_mutex", True),
            (self.redis, "autoclaim:a", True),
            (pipeline, self.key, True),
        ):
            with lock_class(client, name, timeout=60) as lock:
                self.assertIs(lock.fencing_token is not None, moves, name)

    @unittest.skipUnless(importlib.util.find_spec("celery"), "Celery is not installed")
    def test_the_mutex_of_celery_stays_in_redis_under_any_name(self):
        program = "from kombu.transport.redis import Mutex\nwith Mutex(r, key, 300): assert r.exists(key)"
        self.assertEqual(self.start_program(program).wait(), 0)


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


class Quarantine(DropInCase):
    flags = BeyondTheMaximumTtl.flags

    def test_a_holder_frees_its_long_lock_after_a_restart(self):
        direct = [self.hold(stage, stage, timeout=3_600) for stage in ("both", "redlockd")]
        abandoned = self.hold(suffix="abandoned", timeout=3_600)
        replaced = self.hold(suffix="replaced", timeout=3_600)
        replaced.force_release()
        successor = self.hold(suffix="replaced", timeout=3_600)

        self.deployment.restart_redis()
        self.deployment.wait_until_ready()

        for lock in direct:
            self.assertRaises(LockNotOwnedError, lock.reacquire)
            self.assertTrue(lock.owned())
            lock.release()
            self.assertFalse(lock.locked())

        with patch.object(TimedLease, "release", side_effect=redlockd.Unavailable("no quorum")):
            self.assertRaises(redis.ConnectionError, abandoned.release)
        until("the background release", lambda: not abandoned.locked())

        self.assertRaises(LockNotOwnedError, replaced.release)
        self.assertTrue(successor.owned())


class Requests(DropInCase):
    def setUp(self):
        super().setUp()
        self.limits = {"ttl": 300, "holdFor": 86_400}
        self.responses = {"Revoke": (200, {"deleted": {}})}
        self.proxy = self.start(self.respond)
        self.locks = self.client(self.proxy)

    def respond(self, call, message):
        if call == "Acquire":
            for field, limit in self.limits.items():
                if float(message.get(field, "0s")[:-1]) > limit:
                    return 400, {"code": "invalid_argument", "message": f"{field}: too long"}
            message = {"ttl": "10s", **message}
        return self.responses.get(call) or lock_service(call, message)

    def forms_sent(self, timeout):
        self.proxy.calls.clear()
        self.hold(timeout=timeout).release()
        return [field for each in self.proxy.messages("Acquire") for field in self.limits if field in each]

    def report_holder(self, **fields):
        owner = self.proxy.messages("Acquire")[-1]["owner"]
        self.responses["Get"] = 200, {"held": {"owner": owner, "lease": "1", **fields}}

    def test_a_refused_ttl_is_avoided_for_a_minute(self):
        self.assertEqual(self.forms_sent(3_600), ["ttl", "holdFor"])
        for timeout in (3_600, 7_200, 3_599):
            self.assertEqual(self.forms_sent(timeout), ["holdFor"])
        self.assertEqual(self.forms_sent(301), ["ttl", "holdFor"])
        self.assertEqual(self.forms_sent(300), ["ttl"])

        self.limits["ttl"] = 3_600
        now = clock.now
        with patch.object(clock, "now", lambda: now() + 61):
            self.assertEqual(self.forms_sent(3_600), ["ttl"])

    def test_a_refused_hold_is_retried_with_its_ttl(self):
        self.forms_sent(3_600)
        self.limits.update(ttl=3_600, holdFor=0)
        self.assertEqual(self.forms_sent(3_600), ["holdFor", "ttl"])
        self.assertEqual(self.forms_sent(3_600), ["ttl"])

    def test_a_lock_without_a_timeout_does_not_start_with_the_default_ttl(self):
        for max_ttl, renewals in ((300, 0), (120, 1)):
            self.limits["ttl"] = max_ttl
            with self.lock():
                self.assertEqual(len(self.proxy.messages("Renew")), renewals)

    def test_a_grant_that_is_lost_is_never_returned(self):
        self.limits["ttl"] = 120
        self.responses["Renew"] = 200, {"lost": {}}
        self.assertFalse(self.lock("both").acquire(blocking=False))
        self.assertFalse(self.redis.exists(self.key))

    def test_only_a_release_without_the_token_is_a_revocation(self):
        self.hold(token="job", timeout=60)
        self.report_holder()
        self.lock().do_release("job")
        self.lock().force_release()
        reasons = [each["reason"] for each in self.proxy.messages("Revoke")]
        self.assertEqual(reasons, ["released with the lock's token", "released by name"])

    def test_a_denied_release_by_name_or_token_is_reported_in_every_stage(self):
        self.hold(token="job", timeout=60)
        for call, stage in itertools.product(("Revoke", "Get"), ("redis", "both", "redlockd")):
            self.report_holder()
            self.responses[call] = 403, {"code": "permission_denied", "message": "needs an access file"}
            with self.subTest(call=call, stage=stage):
                lock = self.lock(stage)
                self.assertRaisesRegex(redis.exceptions.NoPermissionError, "access file", lock.force_release)
                self.assertRaisesRegex(redis.exceptions.NoPermissionError, "access file", lock.do_release, "job")

    def test_a_background_release_spares_a_later_lease_with_the_same_token(self):
        for is_released in (False, True):
            lock = self.hold(token="job", timeout=3_600)
            self.report_holder(released=is_released)
            self.responses["Release"] = UNAVAILABLE
            manager = self.locks._ensure_engine().manager
            with patch.object(manager, "retry_timeout", 0):
                self.assertRaises(redis.ConnectionError, lock.release)

            self.responses["Release"] = 200, {"outcome": "RELEASE_OUTCOME_NOT_HELD"}
            until("the release", lambda manager=manager: not manager.releases)
            self.assertEqual(len(self.proxy.messages("Revoke")), is_released)


class Failures(DropInCase):
    def setUp(self):
        super().setUp()
        self.service = FakeService()
        self.locks = self.enterContext(self.service.client())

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
                self.assertIs(self.service.holder(self.name) is not None, not rival)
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

    def test_a_wait_that_ends_on_a_blocked_loop_gets_a_last_attempt(self):
        def block():
            until("the end of the wait", lambda: not self.service._table._queue)
            self.service.free(self.name)
            time.sleep(0.6)

        async def wait():
            lock_class = redis_py.AsyncLock.configured(stage="redlockd", namespace="shop", client=self.locks)
            async with self.deployment.connect(module=redis.asyncio) as client:
                acquire = asyncio.create_task(client.lock(self.key, lock_class=lock_class).acquire(blocking_timeout=2))
                await asyncio.to_thread(until, "the waiter", lambda: self.service._table._queue)
                block()
                return await acquire

        self.service.hold(self.name)
        self.assertTrue(asyncio.run(wait()))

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
