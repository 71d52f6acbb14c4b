"""The warnings and errors for commands that an application itself sends to the key of a lock."""

import asyncio
import contextlib
import enum
import functools
import gc
import importlib.util
import itertools
import logging
import subprocess
import sys
import tempfile
import threading
import unittest
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

from awaited import awaited
from redis_servers import Deployment, connect, redis

from redlockd import Invalid, clock, redis_py
from redlockd.coroutines import Wait, poll_until
from redlockd.manager import LeaseManager
from redlockd.redis_py import plain_commands
from redlockd.redis_py.timed_lease import TimedLease
from redlockd.testing import FakeService

log = logging.getLogger("redlockd")


class WarningCase(unittest.TestCase):
    is_cluster = False
    deployment: Any

    @classmethod
    def setUpClass(cls) -> None:
        cls.deployment = Deployment(is_cluster=cls.is_cluster)
        cls.addClassCleanup(cls.deployment.close)

    def setUp(self) -> None:
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.redis = self.deployment.redis
        self.service = FakeService()
        self.locks = self.stack.enter_context(self.service.client())

    @contextlib.contextmanager
    def installed(self, stage: str = "both") -> Iterator[list[str]]:
        """Installs the drop-in for a block, and yields the list of its warnings."""
        warnings: list[str] = []
        with patch.object(log, "warning", lambda message, *arguments: warnings.append(message % arguments)):
            redis_py.install(stage=stage, namespace="shop", client=self.locks)
            try:
                yield warnings
            finally:
                redis_py.uninstall()

    def use_lock(self, name: object, client: Any = None) -> None:
        with (client or self.redis).lock(name, timeout=60):
            pass


class OneRedis(WarningCase):
    def clients(self) -> list[Any]:
        return [self.redis, self.stack.enter_context(awaited(self.deployment.connect))]

    def test_each_command_is_reported_once_and_keeps_its_result(self) -> None:
        calls: list[tuple[str, Callable[[Any], object]]] = [
            ("GET", lambda client: client.get("job")),
            ("EXISTS", lambda client: client.exists("other", b"job")),
            ("PTTL", lambda client: client.pttl(b"job")),
            ("EXPIRE", lambda client: client.expire("job", 60)),
            ("MSET", lambda client: client.mset({"{job}a": 1, "job": 2})),
            ("EVAL", lambda client: client.eval("return 7", 2, "{job}a", "job")),
            ("STRLEN", lambda client: client.execute_command("strlen", "job")),
            ("DEL", lambda client: client.delete("{job}a", "job", "other")),
        ]
        for client, stage in itertools.product(self.clients(), ("redis", "both")):
            expected = [call(client) for _, call in calls * 2]
            with self.installed(stage) as warnings:
                self.use_lock("job", client)
                self.assertEqual([call(client) for _, call in calls * 2], expected)
            self.assertEqual([each.split()[:3] for each in warnings], [["lock", "'job':", name] for name, _ in calls])

    def test_pipelines_are_checked(self) -> None:
        for client, command in itertools.product(self.clients(), ("get", "delete", "unlink")):
            for is_transaction in (False,) if self.is_cluster else (False, True):
                with self.subTest(command), self.installed() as warnings:
                    self.use_lock("job", client)
                    pipeline = client.pipeline(transaction=is_transaction)
                    getattr(pipeline, command)("job")
                    self.assertEqual(pipeline.execute(), [None if command == "get" else 0])
                    self.assertEqual(len(warnings), 1)

    def test_the_last_stage_refuses_commands_only_while_the_lock_is_held(self) -> None:
        calls: list[Callable[[Any], object]] = [
            lambda client: client.exists("{job}a", "job"),
            lambda client: client.get(b"job"),
            lambda client: client.delete("job"),
            lambda client: client.pipeline(transaction=not self.is_cluster).get("{job}a").get("job").execute(),
        ]
        for client, call in itertools.product(self.clients(), calls):
            expected = call(client)
            with self.installed("redlockd") as warnings:
                with client.lock("job", timeout=60):
                    for _ in range(2):
                        self.assertRaisesRegex(Invalid, "lock 'job': .* is held; replace it with lock", call, client)
                    self.assertIsNone(client.get("job:data"))
                self.assertEqual(call(client), expected)

                self.service.hold("shop/0/job", owner="another process")
                self.assertRaises(Invalid, call, client)
                self.service.free("shop/0/job")
            self.assertEqual(warnings, [])

    def test_the_last_stage_does_not_call_a_lock_free_during_an_outage(self) -> None:
        for client in self.clients():
            with self.installed("redlockd"):
                self.use_lock("job", client)
                with patch.object(self.service, "is_available", False):
                    self.assertRaisesRegex(Invalid, "may be held .*unavailable", client.exists, "job")
                    self.assertEqual(client.exists("other"), 0)

    def test_a_log_handler_can_use_the_only_connection(self) -> None:
        client = self.stack.enter_context(self.deployment.connect(max_connections=1))
        calls: dict[str, Callable[[], object]] = {
            "command": lambda: client.get("job"),
            "pipeline": lambda: client.pipeline().get("job").execute(),
        }
        for name, call in calls.items():
            with self.subTest(name), self.installed():
                self.use_lock("job", client)
                with patch.object(log, "warning", lambda message, *_: client.rpush("{job}log", message)):
                    call()
                self.assertIsNotNone(client.lpop("{job}log"))

    def test_a_lock_is_remembered_after_its_client_is_gone(self) -> None:
        with self.installed() as warnings:
            self.use_lock("other")  # redis-py's scripts keep the first client that takes a lock.
            with self.deployment.connect() as client:
                self.use_lock("job", client)
            del client
            gc.collect()

            self.redis.delete("job")
        self.assertEqual(len(warnings), 1)

    def test_the_same_key_on_another_server_is_no_lock(self) -> None:
        port = self.deployment.start_redis()
        cache = self.stack.enter_context(connect(port))
        async_cache = self.stack.enter_context(awaited(functools.partial(connect, port)))
        for client in self.clients():
            with self.installed() as warnings:
                self.use_lock("job", client)
                for other in (cache, async_cache):
                    other.delete("job")
                    other.pipeline().delete("job").execute()
                self.assertEqual(warnings, [])

                self.redis.delete("job")
                self.assertEqual(len(warnings), 1)

    def test_the_calls_of_a_lock_cause_no_warning(self) -> None:
        for client, stage, timeout in itertools.product(self.clients(), ("redis", "both", "redlockd"), (60, None)):
            with self.installed(stage) as warnings:
                self.redis.script_flush()
                lock, rival = (client.lock("job", timeout) for _ in range(2))
                with lock:
                    self.assertTrue(lock.owned() and rival.locked())
                    self.assertFalse(rival.acquire(blocking=False))
                    if timeout:
                        self.assertTrue(lock.extend(1) and lock.reacquire())
                for release in (lock.release, rival.force_release, functools.partial(rival.do_release, "token")):
                    self.assertTrue(lock.acquire(token="token"))
                    release()
                self.assertEqual(warnings, [])

                client.get("job")
                self.assertEqual(len(warnings), stage != "redlockd")


class RedisCluster(OneRedis):
    is_cluster = True


class Rules(WarningCase):
    def test_a_warning_has_the_place_and_the_remedy_but_no_value(self) -> None:
        with self.installed() as warnings:
            lock = self.redis.lock("job", timeout=60)
            lock.acquire(token="secret")
            self.redis.set("job", "secret", xx=True)
            self.redis.delete("secret", "job")
            lock.force_release()
        self.assertRegex(warnings[1], r"DEL at \S*test_redis_py_plain_commands.py:\d+ .*force_release")
        self.assertNotIn("secret", str(warnings))

    def test_a_lock_class_is_checked_in_its_own_stage_and_namespace(self) -> None:
        def lock(name: str, stage: str) -> Any:
            lock_class = redis_py.Lock.configured(stage=stage, namespace="other", client=self.locks)
            return self.redis.lock(name, timeout=60, lock_class=lock_class)

        self.addCleanup(redis_py.uninstall)
        for installed in (contextlib.nullcontext(), self.installed("both"), self.installed("redlockd")):
            with installed, patch.object(log, "warning"), lock("moved", "redlockd"), lock("job", "both"):
                self.assertRaises(Invalid, self.redis.exists, "moved")
                self.assertEqual(self.redis.exists("job"), 1)

    def test_a_command_follows_a_release_that_nobody_awaits(self) -> None:
        async def main() -> None:
            async with self.deployment.connect(module=redis.asyncio) as client:
                await client.ping()
                lock = client.lock("job", timeout=60)
                await lock.acquire(token="reused")
                self.assertEqual(await asyncio.gather(lock.release(), client.delete("job")), [None, 0])

        release = TimedLease.release

        async def release_late(lease: TimedLease) -> bool:
            await Wait(clock.now() + 0.1)
            return await release(lease)

        with self.installed("redlockd"), patch.object(TimedLease, "release", release_late):
            asyncio.run(main())

    def test_the_event_loop_runs_while_a_command_waits_for_the_proxy(self) -> None:
        async def holder(*unused: object) -> None:
            is_asking.set()
            self.assertTrue(await poll_until(has_loop_run.is_set, clock.now() + 20))

        async def main() -> None:
            async with self.deployment.connect(module=redis.asyncio) as client:
                command = asyncio.ensure_future(client.exists("job"))
                await asyncio.to_thread(is_asking.wait, 20)
                has_loop_run.set()
                self.assertEqual((await command, is_asking.is_set()), (0, True))

        is_asking, has_loop_run = threading.Event(), threading.Event()
        with self.installed("redlockd"):
            self.use_lock("job")
            with patch.object(LeaseManager, "holder", holder):
                asyncio.run(main())

    def test_all_forms_of_a_name_match(self) -> None:
        class Name(str, enum.Enum):  # noqa: UP042 (unlike a `StrEnum`, its `str()` is not its value)
            JOB = "jöb"

        for forms in (["jöb", "jöb".encode(), Name.JOB], [7, "7", b"7"], [b"\xff", memoryview(b"\xff")]):
            for name, key in itertools.product(forms, repeat=2):
                with self.subTest(name=name, key=key), self.installed("redis") as warnings:
                    self.use_lock(name)
                    self.redis.exists(key)
                    self.assertEqual(len(warnings), 1)

    def test_other_keys_values_and_databases_do_not_match(self) -> None:
        with self.installed() as warnings, self.deployment.connect(db=3) as other:
            self.use_lock("job")
            other.get("job")
            self.redis.set("job:data", "job")
            self.redis.mset({"a": "job"})
            self.redis.eval("return 1", 1, "a", "job")
            self.redis.publish("job", "done")
        self.assertEqual(warnings, [])

    def test_a_server_is_recognized_behind_each_kind_of_address(self) -> None:
        path = self.stack.enter_context(tempfile.TemporaryDirectory()) + "/socket"
        port = self.deployment.start_redis("--unixsocket", path)
        sentinel = redis.Sentinel([])
        sentinel.discover_master = lambda service: ("127.0.0.1", port)

        pairs = [
            (connect(port), redis.from_url(f"redis://localhost:{port}")),
            (redis.Redis(unix_socket_path=path), redis.from_url(f"unix://{path}")),
            (sentinel.master_for("locks"), sentinel.master_for("locks")),
        ]
        for locks, same_server in pairs:
            with self.subTest(locks), locks, same_server, self.installed() as warnings:
                self.use_lock("job", locks)
                self.redis.get("job")
                self.assertEqual(warnings, [])

                self.use_lock("job")
                same_server.get("job")
                self.assertEqual(len(warnings), 1)

    @unittest.skipUnless(importlib.util.find_spec("opentelemetry"), "OpenTelemetry is not installed")
    def test_tracing_can_be_switched_off_and_on_around_the_warnings(self) -> None:
        self.run_program("""
from opentelemetry.instrumentation.redis import RedisInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
spans, provider, client = InMemorySpanExporter(), TracerProvider(), redis.from_url(url)
provider.add_span_processor(SimpleSpanProcessor(spans))
redlockd.redis_py.uninstall()
RedisInstrumentor().instrument(tracer_provider=provider)
redlockd.redis_py.install()
RedisInstrumentor().uninstrument()
client.get("untraced")
RedisInstrumentor().instrument(tracer_provider=provider)
client.get("traced")
assert len(spans.get_finished_spans()) == 1
with client.lock("shop:job", timeout=60):
    pass
print("end of the quiet part", file=sys.stderr)
client.delete("shop:job")
""")

    def test_a_refused_acquire_also_makes_a_key_watched(self) -> None:
        self.redis.set("taken", "rival")
        with self.installed() as warnings:
            self.assertFalse(self.redis.lock("taken").acquire(blocking=False))
            self.redis.delete("taken")
        self.assertEqual(len(warnings), 1)

    def test_a_subclass_may_delete_its_key_during_a_release(self) -> None:
        class Deleting(redis.lock.Lock):  # type: ignore[misc]
            def do_release(self, token: bytes) -> None:
                self.redis.delete(self.name)

        with self.installed() as warnings, Deleting(self.redis, "job"):
            pass
        self.assertEqual(warnings, [])

    def test_only_the_most_recently_used_keys_are_watched(self) -> None:
        with patch.object(plain_commands, "MAX_WATCHED_KEYS", 2), self.installed() as warnings:
            for name in ("reused", "old", "reused", "new"):
                self.use_lock(name)
            self.redis.get("old")
            self.assertEqual(warnings, [])
            self.redis.get("reused")
            self.assertEqual(len(warnings), 1)

    def test_a_release_watches_the_key_again(self) -> None:
        with patch.object(plain_commands, "MAX_WATCHED_KEYS", 1), self.installed() as warnings:
            with self.redis.lock("long"):
                self.use_lock("other")
            self.redis.get("long")
        self.assertEqual(len(warnings), 1)

    def test_a_release_with_a_copied_token_watches_the_key(self) -> None:
        self.redis.set("job", "token")
        with self.installed() as warnings:
            self.redis.lock("job").do_release("token")
            self.redis.get("job")
        self.assertEqual(len(warnings), 1)

    def test_invalid_arguments_and_a_broken_log_change_no_outcome(self) -> None:
        with self.installed():
            self.use_lock("job")
            self.assertRaises(redis.DataError, self.redis.get, None)
            for arguments in (["EVAL"], ["EVAL", "return 1", "many", "job"], ["GET"]):
                self.assertRaises(redis.ResponseError, self.redis.execute_command, *arguments)
            with patch.object(log, "warning", side_effect=ValueError) as warning:
                self.assertIsNone(self.redis.get("job"))
            warning.assert_called_once()

    def test_uninstall_restores_the_clients(self) -> None:
        def methods() -> list[object]:
            return [
                redis.Redis._execute_command,
                redis.RedisCluster._internal_execute_command,
                redis.client.Pipeline.execute_command,
                redis.asyncio.Connection.pack_command,
            ]

        originals = methods()
        with self.installed("redis"):
            redis_py.install(stage="both", namespace="shop", client=self.locks)
            self.assertTrue(set(methods()).isdisjoint(originals))
        self.assertEqual(methods(), originals)

    def test_uninstall_keeps_a_later_wrapper_and_ends_the_warnings(self) -> None:
        target = redis.Redis
        self.addCleanup(setattr, target, "_execute_command", target._execute_command)
        with self.installed() as warnings:
            self.use_lock("job")
            inner = target._execute_command
            tracer = target._execute_command = lambda *arguments, **options: inner(*arguments, **options)
            redis_py.uninstall()
            self.assertIs(target._execute_command, tracer)
            self.assertIsNone(self.redis.get("job"))
        self.assertEqual(warnings, [])

    @unittest.skipUnless(importlib.util.find_spec("celery"), "Celery is not installed")
    def test_the_broker_client_of_celery_is_checked_with_its_prefix(self) -> None:
        self.run_program("""
from kombu.transport.redis import Mutex, PrefixedStrictRedis
client = PrefixedStrictRedis.from_url(url)
client.global_keyprefix = "site:"
with Mutex(client, "mutex", 60), client.lock("job", timeout=60):
    pass
client.delete("mutex")
redis.from_url(url).delete("job")
print("end of the quiet part", file=sys.stderr)
client.delete("job")
""")

    @unittest.skipUnless(importlib.util.find_spec("django_redis"), "django-redis is not installed")
    def test_django_redis_is_reported_only_if_it_touches_a_lock(self) -> None:
        self.run_program("""
from django.conf import settings
from django.core.cache import cache
settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url}})
with cache.lock("job", timeout=60) as lock:
    assert lock.extend(1) and cache.lock("job").locked()
    cache.set_many({"a": 1, "job:data": "job"})
    cache.get_or_set("b", 2), cache.get_many(["a", "b"]), cache.incr("a"), cache.touch("a"), cache.ttl("a")
    cache.has_key("a"), cache.keys("*"), cache.delete("a"), cache.delete_pattern("job:*")
print("end of the quiet part", file=sys.stderr)
cache.delete("job")
""")

    def run_program(self, program: str) -> None:
        """Checks that only the program's last line causes a warning."""
        prelude = "import sys, redis, redlockd.redis_py; redlockd.redis_py.install(); url = sys.argv[1]"
        for stage in ("redis", "both"):
            command = [sys.executable, "-c", prelude + program, f"redis://127.0.0.1:{self.deployment.port}/0"]
            run = subprocess.run(command, env=self.deployment.environment(stage), capture_output=True, text=True)
            self.assertRegex(run.stderr, r"\Aend of the quiet part\nlock '\S+:job': DEL at .*\n\Z")
