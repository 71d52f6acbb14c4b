"""A lease ends only by release, at the end of its own block, or after its loss signal."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import sys
import threading
import unittest
import weakref
from concurrent.futures import ThreadPoolExecutor

from mock_case import CONTENDED, MockTestCase, override
from mock_proxy import until

import redlockd
from redlockd.schedule import scheduled_once
from redlockd.testing import FakeService


class FakeServiceTestCase(MockTestCase):
    def setUp(self):
        super().setUp()
        self.service = FakeService()
        self.locks = self.enterContext(self.service.client())

    def thread(self):
        """Returns a function that makes calls on one other thread."""
        pool = self.enterContext(ThreadPoolExecutor(1))
        return lambda *call: pool.submit(*call).result(60)


class GarbageCollection(MockTestCase):
    def test_unreferenced_lease_is_still_renewed(self):
        server = self.start()
        client = redlockd.Client(server.url)
        engine = client.lock("a", ttl=0.6).acquire()._engine
        self.addCleanup(lambda: engine.close().result())
        del client
        gc.collect()
        until("renewals", lambda: len(server.messages("Renew")) >= 2)
        self.assertEqual(server.messages("Release"), [])

    def test_dropped_client_ends_its_thread_and_connections(self):
        server, before = self.start(), set(threading.enumerate())
        with redlockd.Client(server.url).lock("a"):
            [thread] = [each for each in set(threading.enumerate()) - before if each.name == "redlockd"]
        until("the thread to exit", lambda: not thread.is_alive() and not server.open_connections())

    def test_released_lease_is_freed(self):
        server = self.start()
        lock = self.client(server).lock("a", ttl=300, on_lost=print)
        for waits_for_timer in (False, True):
            lease = lock.acquire()
            state, engine = weakref.ref(lease._state), lease._engine
            if waits_for_timer:
                until("the renewal timer", lambda engine=engine: len(engine._renewals._queue))
            lease.release()
            del lease
            until("the state to be freed", lambda state=state: state() is None)


class Blocks(FakeServiceTestCase):
    def test_each_block_releases_its_own_lease_on_any_thread(self):
        lock = self.locks.lock("a", slots=2)

        class Wrapper:
            def __enter__(self):
                return lock.__enter__()

            def __exit__(self, *error):
                return lock.__exit__(*error)

        def with_statement(manager):
            with manager as lease:
                yield lease

        def with_exit_stack(manager):
            with contextlib.ExitStack() as stack:
                yield stack.enter_context(manager)

        one, two = self.thread(), self.thread()
        for dependency in (with_statement, with_exit_stack):
            for manager in (lock, Wrapper()):
                with self.subTest(dependency=dependency, manager=manager):
                    first, second = dependency(manager), dependency(manager)
                    finished, working = one(next, first), two(next, second)
                    two(next, first, None)
                    self.assertEqual((finished.is_valid, working.is_valid), (False, True))
                    one(next, second, None)
                    self.assertFalse(working.is_valid)

    def test_unidentified_exit_never_releases_a_lease_that_may_be_in_use(self):
        lock = self.locks.lock("a", shared=True)

        def start():
            return lock.__enter__()

        def finish():
            lock.__exit__(None, None, None)

        only = start()
        finish()
        self.assertFalse(only.is_valid)
        leases = [start(), start()]
        with self.assertLogs("redlockd", "WARNING"):
            finish()
        self.assertTrue(all(lease.is_valid for lease in leases))
        finish()
        until("both releases", lambda: self.service.holder("a") is None)

    def test_discarded_exit_stack_keeps_its_lease(self):
        with contextlib.ExitStack() as stack:
            lease = stack.enter_context(self.locks.lock("a"))
            stack.pop_all()
        gc.collect()
        lease._engine.end_abandoned()
        self.assertTrue(lease.is_valid)

    def test_async_callback_runs(self):
        async def on_lost(error):
            await asyncio.sleep(0)
            losses.append(error)

        losses = []
        self.locks.try_lock("a", on_lost=on_lost)
        self.service.lose("a")
        until("the callback", lambda: losses)

    def test_block_does_not_start_with_a_lost_lease(self):
        lease = self.locks.try_lock("a")
        self.service.lose("a")
        with self.assertRaises(redlockd.Lost), lease:
            self.fail("the block must not run")

    def test_exit_status_decides_whether_a_job_has_failed(self):
        for status, is_held in ((0, True), (None, True), (1, False), ("error", False)):
            job = scheduled_once(f"job/{status}", at_most_every=600, client=self.locks)(sys.exit)
            with self.subTest(status), self.assertRaises(SystemExit):
                job(status)
            self.assertEqual(self.service.holder(f"job/{status}") is not None, is_held)


class ReleaseOnTheLock(FakeServiceTestCase):
    def test_releases_only_the_callers_lease(self):
        lock, other = self.locks.lock("a", slots=2), self.thread()
        mine, theirs = lock.acquire(), other(lock.acquire)
        lock.release()
        self.assertEqual((mine.is_valid, theirs.is_valid), (False, True))
        with self.assertRaisesRegex(redlockd.Invalid, "call release.. on that lease"):
            lock.release()
        other(lock.release)
        self.assertFalse(theirs.is_valid)

    def test_releases_the_lease_of_a_finished_thread(self):
        lock = self.locks.lock("a")
        with ThreadPoolExecutor(1) as pool:
            lease = pool.submit(lock.acquire).result()
        lock.release()
        self.assertFalse(lease.is_valid)


class Generators(FakeServiceTestCase):
    def test_lock_is_held_from_the_first_step_to_the_end(self):
        @self.locks.locked("a", owner="generator")
        def echo():
            try:
                return (yield (yield self.service.holder("a")))
            finally:
                holders.append(self.service.holder("a"))

        holders, finished, closed = [], echo(), echo()
        self.assertIsNone(self.service.holder("a"))
        self.assertEqual((next(finished), finished.send(1)), ("generator", 1))
        with self.assertRaises(StopIteration) as stop:
            finished.send(2)
        next(closed)
        closed.close()
        self.assertEqual((stop.exception.value, holders, self.service.holder("a")), (2, ["generator"] * 2, None))

    def test_no_step_starts_after_a_loss(self):
        @self.locks.locked("a")
        def rows():
            try:
                yield
                self.fail("a step must not start after the loss")
            finally:
                cleanups.append(redlockd.current_lease().name)

        cleanups, generator = [], rows()
        next(generator)
        self.service.lose("a")
        self.assertRaises(redlockd.Lost, next, generator)
        with self.assertRaises(KeyError), contextlib.contextmanager(rows)():
            self.service.lose("a")
            raise KeyError
        self.assertEqual(cleanups, ["a", "a"])

    def test_current_lease_belongs_to_the_innermost_running_function(self):
        @self.locks.locked("generator")
        def names():
            yield self.locks.locked("function")(redlockd.current_lease)().name
            yield redlockd.current_lease().name

        generator = names()
        self.assertEqual(next(generator), "function")
        self.assertRaisesRegex(redlockd.Invalid, "decorated", redlockd.current_lease)
        self.assertEqual(list(generator), ["generator"])
        self.assertEqual(
            scheduled_once("job", at_most_every=1, client=self.locks)(redlockd.current_lease)().name, "job"
        )

    def test_copied_context_has_no_lease_after_its_call(self):
        context = self.locks.locked("a")(contextvars.copy_context)()
        self.assertRaises(redlockd.Invalid, context.run, redlockd.current_lease)

    def test_copied_context_keeps_the_lease_between_the_steps_of_a_generator(self):
        @self.locks.locked("a")
        def contexts():
            yield contextvars.copy_context()

        for context in contexts():
            self.assertEqual(context.run(redlockd.current_lease).name, "a")

    def test_running_function_keeps_its_current_lease_after_an_early_release(self):
        @self.locks.locked("a")
        def work():
            redlockd.current_lease().release()
            return redlockd.current_lease()

        self.assertFalse(work().is_valid)

    def test_bodies_that_would_run_unlocked_are_rejected(self):
        def generator(*unused):
            yield

        async def async_generator():
            yield

        locked = self.locks.locked("a")
        for attempt in (
            lambda: locked(async_generator),
            locked(contextlib.contextmanager(generator)),
            locked(functools.wraps(generator)(lambda: generator())),
            locked(lambda: asyncio.sleep(0)),
            lambda: self.locks.lead("a", generator),
            lambda: self.locks.lead("a", asyncio.sleep),
            lambda: scheduled_once("a", at_most_every=1, client=self.locks)(generator),
        ):
            with self.assertRaises(TypeError):
                attempt()
        self.assertEqual(list(locked(lambda: (number for number in [1]))()), [1])


class Close(MockTestCase):
    def test_holder_is_signalled_before_the_release(self):
        server, losses = self.start(), []
        client = self.client(server)
        closing = threading.Thread(target=client.close)
        with self.assertRaisesRegex(redlockd.Lost, "client was closed"):
            with client.lock("a", ttl=120, notice=60, on_lost=losses.append) as lease:
                closing.start()
                until("the callback", lambda: losses)
                self.assertEqual((lease.is_valid, server.messages("Release")), (False, []))
        closing.join(30)
        self.assertEqual((closing.is_alive(), len(server.messages("Release"))), (False, 1))

    def test_ends_waits_and_leaders_and_reopens_for_later_calls(self):
        def acquire(message):
            return CONTENDED if "abandon" in message else None

        server, leading = self.start(), threading.Event()
        client, pool = self.client(server), self.enterContext(ThreadPoolExecutor(2))
        leader = pool.submit(client.lead, "a", lambda lease: (leading.set(), lease.lost.wait()))
        self.assertTrue(leading.wait(20))
        server.handler = override(acquire=acquire)
        follower = pool.submit(client.lead, "a", print)
        until("the follower's request", lambda: len(server.messages("Acquire")) == 2)
        client.close()
        for call in (leader, follower):
            self.assertRaisesRegex(redlockd.Unavailable, "closed", call.result, 20)
        server.handler = override()
        self.assertEqual(client.lead("a", lambda lease: lease.token), 7)


class Asyncio(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.service = FakeService()
        self.locks = self.service.aio_client()
        self.addAsyncCleanup(self.locks.close)

    async def test_each_block_releases_its_own_lease_in_any_task(self):
        lock = self.locks.lock("a", slots=2)

        async def dependency():
            async with lock as lease:
                yield lease

        first, second = dependency(), dependency()
        finished, working = await asyncio.ensure_future(first.asend(None)), await second.asend(None)
        await first.aclose()
        self.assertEqual((finished.is_valid, working.is_valid), (False, True))
        await second.aclose()

    async def test_generator_runs_under_the_lock(self):
        @self.locks.locked(lambda name: name, owner="generator")
        async def echo(name):
            try:
                yield (yield self.service.holder(name))
            except KeyError:
                yield "caught"
            finally:
                holders.append(self.service.holder(name))

        holders, generator = [], echo("a")
        items = [await generator.asend(None), await generator.asend(1), await generator.athrow(KeyError())]
        await generator.aclose()
        self.assertEqual(items, ["generator", 1, "caught"])
        self.assertEqual([item async for item in echo("a")], ["generator", None])
        self.assertEqual((holders, self.service.holder("a")), (["generator"] * 2, None))

    async def test_loss_stops_a_generator_but_does_not_cancel_its_consumer(self):
        @self.locks.locked("a")
        async def rows(loses_itself):
            yield
            self.assertTrue(loses_itself, "a step must not start after the loss")
            self.service.lose("a")
            await asyncio.sleep(60)

        for loses_itself in (False, True):
            generator = rows(loses_itself)
            await generator.asend(None)
            if not loses_itself:
                self.service.lose("a")
                await asyncio.sleep(0.01)
            with self.assertRaises(redlockd.Lost):
                await generator.asend(None)

    async def test_closing_a_generator_early_reports_a_loss(self):
        @self.service.client().locked("a")
        def rows():
            yield

        @self.locks.locked("b")
        async def async_rows():
            yield

        generator, async_generator = rows(), async_rows()
        next(generator)
        await async_generator.asend(None)
        self.service.lose("a")
        self.service.lose("b")
        with self.assertRaises(redlockd.Lost):
            generator.close()
        with self.assertRaises(redlockd.Lost):
            await async_generator.aclose()

    async def test_loss_cancels_the_block_of_a_locked_context_manager(self):
        @contextlib.asynccontextmanager
        @self.locks.locked("a")
        async def transaction():
            yield redlockd.aio.current_lease()

        with self.assertRaises(redlockd.Lost):
            async with transaction() as lease:
                self.service.lose(lease.name)
                await asyncio.sleep(20)
                self.fail("the block must be cancelled")

    async def test_async_callback_runs_on_the_holders_loop(self):
        async def on_lost(error):
            called.set_result(asyncio.get_running_loop())

        called = asyncio.get_running_loop().create_future()
        await self.locks.try_lock("a", on_lost=on_lost)
        self.service.lose("a")
        self.assertIs(await asyncio.wait_for(called, 20), asyncio.get_running_loop())

    async def test_close_cancels_the_work_while_the_lock_is_held(self):
        started, holders = asyncio.Event(), []

        async def work(lease):
            started.set()
            try:
                await asyncio.sleep(60)
            finally:
                holders.append(self.service.holder("a"))

        leader = asyncio.create_task(self.locks.lead("a", work, owner="me", ttl=120, notice=60))
        await started.wait()
        follower = asyncio.create_task(self.locks.lead("a", work))
        await asyncio.sleep(0)
        await self.locks.close()
        for error in await asyncio.gather(leader, follower, return_exceptions=True):
            self.assertIsInstance(error, redlockd.Unavailable)
        self.assertEqual((holders, self.service.holder("a")), (["me"], None))


if __name__ == "__main__":
    unittest.main()
