"""Leases in a program that forks, is interrupted, exits, is killed or holds the GIL."""

import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
import unittest
from pathlib import Path

from mock_case import CONTENDED, LONG_CALL_TIMEOUT, override
from mock_proxy import Mock, granted, lock_service, until

#: A program that holds the GIL from its first line of output until its standard input closes.
HOLD_GIL = """
    import ctypes
    client = redlockd.Client.from_environment("process")
    lease = client.lock("a", ttl=0.6).acquire()
    # A call through PyDLL does not release the GIL.
    ctypes.PyDLL(None).system(b"echo blocked; read unused")
    print(lease.is_valid, lease.valid_for > 300)
"""


class ProcessTest(unittest.TestCase):
    #: Options of the interpreter.
    flags = ()

    def setUp(self):
        self.server = Mock(lock_service)
        self.addCleanup(self.server.__exit__)

    def start(self, program, prelude=""):
        """Starts a Python program with a `client` for the mock proxy."""
        head = f"{prelude}\nimport os, signal, time, redlockd, redlockd.aio\n"
        for module in ("acquisition", "manager", "proxy"):
            head += f"redlockd.{module}.CALL_TIMEOUT = {LONG_CALL_TIMEOUT}\n"
        head += f"client = redlockd.Client({self.server.url!r})\n"
        # A shell's background jobs, and their children, ignore SIGINT by default.
        head += "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        environment = {**os.environ, "REDLOCKD_SERVER": self.server.url}
        # Recent Python versions warn when a multi-threaded program forks.
        flags = ("-W", "ignore::DeprecationWarning", *self.flags)
        command = [sys.executable, *flags, "-c", head + textwrap.dedent(program)]
        process = subprocess.Popen(command, **streams, text=True, env=environment)
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return process

    def run_to_end(self, program, prelude=""):
        """Returns the words that a program prints. It must exit with 0 and an empty stderr."""
        process = self.start(program, prelude)
        output, errors = process.communicate(timeout=60)
        self.assertEqual((process.returncode, errors), (0, ""), errors)
        return output.split()

    def assert_renews_without_the_gil(self, prelude=""):
        program = self.start(HOLD_GIL, prelude)
        program.stdout.readline()
        self.server.handler = override(renew=(200, {"renewed": {"validity": "600s"}}))
        before = len(self.server.messages("Renew"))
        until("renewals", lambda: len(self.server.messages("Renew")) >= before + 3)
        self.assertEqual((*program.communicate(timeout=60), program.returncode), ("True True\n", "", 0))


class Fork(ProcessTest):
    def test_child_does_not_inherit_leases(self):
        printed = self.run_to_end("""
            lease = client.lock("a", ttl=1).acquire()
            child = os.fork()
            if child == 0:
                print(lease.is_valid, lease.lost.is_set(), flush=True)
                try:
                    lease.release()
                except redlockd.Lost:
                    print("lost", flush=True)
                # The child starts its own thread and connections.
                with client.lock("b") as other:
                    time.sleep(0.5)  # The parent's renewal becomes due.
                    print(other.is_valid, flush=True)
                raise SystemExit
            assert os.waitpid(child, 0)[1] == 0
            end = lease._state.end
            while lease._state.end == end:
                time.sleep(0.05)
            print(lease.is_valid)
            lease.release()
        """)
        self.assertEqual(printed, ["False", "True", "lost", "True", "True"])
        self.assertEqual([message["name"] for message in self.server.messages("Acquire")], ["a", "b"])
        self.assertEqual(len(self.server.messages("Release")), 2)

    def test_fork_from_c_is_detected(self):
        printed = self.run_to_end("""
            import ctypes, sys
            lease = client.lock("a", ttl=60).acquire()
            # The C function runs no Python fork hooks. A pending request for the GIL would deadlock
            # the child, so the interval is long enough for the background thread to make none.
            sys.setswitchinterval(30)
            fork = ctypes.PyDLL(None).fork
            time.sleep(0.25)
            child = fork()
            if child == 0:
                signal.alarm(40)
                print(lease.is_valid, flush=True)
                with client.lock("b", ttl=3) as other:
                    while other._state.renewed <= other._state.min_hold_until:
                        time.sleep(0.05)
                os._exit(0)
            print(os.waitpid(child, 0)[1], lease.is_valid)
        """)
        self.assertEqual(printed, ["False", "0", "True"])
        self.assertEqual((self.server.accepted, len(self.server.messages("Release"))), (2, 2))

    def test_child_does_not_keep_the_parents_connections_open(self):
        program = self.start("""
            lease = client.lock("a").acquire()
            if os.fork() == 0:
                os.read(0, 1)
                os._exit(0)
            print("ready", flush=True)
            time.sleep(60)
        """)
        program.stdout.readline()
        self.assertEqual(self.server.open_connections(), 1)
        program.kill()
        until("the connection to close", lambda: self.server.open_connections() == 0)


class Concurrency(ProcessTest):
    def test_exit_of_a_multiprocessing_child_releases_its_leases_after_its_own_exit_hooks(self):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        Path(directory, "job.py").write_text(
            "import atexit, redlockd\n"
            "def work():\n"
            "    atexit.register(lambda: print(lease.is_valid, flush=True))\n"
            "    lease = redlockd.try_lock('a', ttl=60)\n"
        )
        printed = self.run_to_end(f"""
            import multiprocessing, sys
            sys.path.append({directory!r})
            import job
            multiprocessing.set_forkserver_preload(["redlockd"])
            for method in "fork", "forkserver", "spawn":
                child = multiprocessing.get_context(method).Process(target=job.work)
                child.start()
                child.join()
        """)
        self.assertEqual(printed, ["True"] * 3)
        self.assertEqual(len(self.server.messages("Release")), 3)

    def test_forked_multiprocessing_child_keeps_its_leases_until_it_has_joined_its_children(self):
        printed = self.run_to_end("""
            import multiprocessing
            multiprocessing.set_start_method("fork")
            lost = multiprocessing.Event()
            def step():
                print(lost.wait(0.5), flush=True)
            def work():
                redlockd.try_lock("a", ttl=60, on_lost=lambda error: lost.set())
                multiprocessing.Process(target=step).start()
            child = multiprocessing.Process(target=work)
            child.start()
            child.join()
        """)
        self.assertEqual(printed, ["False"])
        self.assertEqual(len(self.server.messages("Release")), 1)

    def test_subinterpreter_gets_invalid(self):
        job = textwrap.dedent(f"""
            import asyncio, redlockd
            def lock(**settings):
                with redlockd.Client({self.server.url!r}, **settings) as client, client.lock("a", on_lost=print):
                    pass
            async def lock_async():
                async with redlockd.aio.Client({self.server.url!r}) as client, client.lock("a"):
                    pass
            for call in lock, lambda: lock(renew_in="process"), lambda: asyncio.run(lock_async()):
                try:
                    call()
                except redlockd.Invalid as error:
                    print("subinterpreter" in str(error), flush=True)
        """)
        printed = self.run_to_end(f"""
            from concurrent.futures import InterpreterPoolExecutor
            with InterpreterPoolExecutor(1) as pool:
                pool.submit(exec, {job!r}, {{}}).result()
        """)
        self.assertEqual(printed, ["True"] * 3)


class InheritedContext(ProcessTest):
    """Each thread starts with a copy of its creator's context, as in a free-threaded build."""

    flags = ("-X", "thread_inherit_context=1")
    prelude = textwrap.dedent("""
        import asyncio, contextvars, queue
        from concurrent.futures import ThreadPoolExecutor
        def name():
            try:
                return redlockd.current_lease().name
            except redlockd.Invalid:
                return "Invalid"
    """)

    def test_pool_thread_has_a_lease_only_in_a_context_that_it_is_given(self):
        program = """
            pool = ThreadPoolExecutor(1)
            def step():
                print(pool.submit(name).result(), pool.submit(contextvars.copy_context().run, name).result())
            @client.locked("first")
            def first():
                step()
                client.locked("overlapping")(step)()
            first()
            pool.submit(client.locked("own")(lambda: print(name()))).result()
            client.locked("later")(step)()
        """
        printed = self.run_to_end(program, self.prelude)
        self.assertEqual(printed, ["Invalid", "first", "Invalid", "overlapping", "own", "Invalid", "later"])

    def test_callback_does_not_run_in_the_context_of_the_first_caller(self):
        program = """
            request, seen = contextvars.ContextVar("request", default="none"), queue.Queue()
            request.set("first")
            client.lock("a", on_lost=lambda error: seen.put(request.get())).acquire().detach()
            print(seen.get())
        """
        self.assertEqual(self.run_to_end(program, self.prelude), ["none"])


class Imports(ProcessTest):
    def test_aio_is_imported_on_first_use(self):
        prelude = "import sys, redlockd; print('asyncio' in sys.modules, redlockd.aio.Client.__module__)"
        self.assertEqual(self.run_to_end("", prelude), ["False", "redlockd.aio"])


class ProgramExit(ProcessTest):
    def test_releases_remaining_leases(self):
        self.run_to_end('lease = client.lock("a").acquire()')
        self.assertEqual(len(self.server.messages("Release")), 1)

    def test_does_not_release_the_lease_of_a_running_daemon_thread(self):
        self.run_to_end("""
            import threading
            held = threading.Event()
            def work():
                with client.lock("a"):
                    held.set()
                    time.sleep(60)
            threading.Thread(target=work, daemon=True).start()
            held.wait()
        """)
        self.assertEqual(self.server.messages("Release"), [])

    def test_threads_can_lock_after_the_main_thread_has_ended(self):
        printed = self.run_to_end("""
            import threading
            def work():
                threading.main_thread().join()
                server = os.environ["REDLOCKD_SERVER"].replace("127.0.0.1", "localhost")
                with redlockd.Client(server).lock("a") as lease:
                    print(lease.token)
            threading.Thread(target=work).start()
        """)
        self.assertEqual(printed, ["7"])

    def test_interrupt_releases_locks(self):
        # If a signal arrives just before a sleep starts, Python handles it only after the sleep.
        threads = """
            with client.lock("a"):
                print("ready", flush=True)
                while True:
                    time.sleep(0.1)
        """
        tasks = """
            import asyncio
            async def main():
                async with redlockd.aio.lock("a"):
                    print("ready", flush=True)
                    while True:
                        await asyncio.sleep(0.1)
            asyncio.run(main())
        """
        for number, text in enumerate((threads, tasks)):
            program = self.start(text)
            program.stdout.readline()
            program.send_signal(signal.SIGINT)
            self.assertIn("KeyboardInterrupt", program.communicate(timeout=30)[1])
            self.assertEqual(len(self.server.messages("Release")), number + 1)

    def test_interrupt_cancels_a_waiting_acquire(self):
        self.server.handler = lambda call, message: None if call == "Acquire" else lock_service(call, message)
        program = self.start('client.lock("a", wait=600).acquire()')
        until("the request", lambda: self.server.messages("Acquire"))
        program.send_signal(signal.SIGINT)
        self.assertIn("KeyboardInterrupt", program.communicate(timeout=30)[1])
        until("the connection to close", lambda: self.server.messages("gone"))
        until("the abandon request", lambda: self.server.messages("Acquire")[-1].get("abandon"))


@unittest.skipUnless(importlib.util.find_spec("gevent"), "gevent is not installed")
class Gevent(ProcessTest):
    PATCH = "import gevent.monkey; gevent.monkey.patch_all()"

    def test_leases_are_renewed_without_an_asyncio_loop(self):
        program = """
            import asyncio
            def work():
                with client.lock("a", ttl=3) as lease:
                    while lease._state.renewed <= lease._state.min_hold_until:
                        time.sleep(0.05)
                    print(asyncio._get_running_loop())
            gevent.joinall([gevent.spawn(work) for _ in range(3)], raise_error=True)
        """
        self.assertEqual(self.run_to_end(program, self.PATCH), ["None"] * 3)

    def test_forked_child_leaves_the_parents_lease_alone(self):
        program = """
            with client.lock("a", ttl=3) as lease:
                if (child := os.fork()) == 0:
                    with client.lock("b", ttl=60):
                        time.sleep(1.5)
                    print(lease.is_valid, flush=True)
                    os._exit(0)
                os.waitpid(child, 0)
                print(lease.is_valid)
        """
        self.assertEqual(self.run_to_end(program, self.PATCH), ["False", "True"])

    def test_renewal_process_renews_while_a_greenlet_does_not_yield(self):
        self.assert_renews_without_the_gil(self.PATCH)


class RenewalProcess(ProcessTest):
    def test_renews_while_the_program_holds_the_gil(self):
        self.assert_renews_without_the_gil()

    def test_loss_in_a_batch_reaches_the_program(self):
        def handler(call, message):
            if call == "Acquire":  # The short validity makes the first renewal due after 7 s.
                return granted(11, lockId=message["name"])
            if call == "RenewBatch":
                lost, renewed = {"lost": {"revoked": True}}, {"renewed": {"validity": "600s"}}
                return 200, {"results": [lost if each["lockId"] == "a" else renewed for each in message["renewals"]]}
            return lock_service(call, message)

        self.server.handler = handler
        printed = self.run_to_end("""
            # Only the count of losses in shared memory can now make the parent check its leases.
            redlockd.renewal_queue.RenewalQueue.add = lambda queue, state: None
            client = redlockd.Client.from_environment("process")
            revoked, kept = (client.lock(name, ttl=600).acquire() for name in "ab")
            print(revoked.lost.wait(30), "revoked" in str(revoked._state.loss), kept.is_valid)
        """)
        self.assertEqual(printed, ["True"] * 3)

    def test_accepts_paths(self):
        program = """
            import pathlib, tempfile
            with tempfile.TemporaryDirectory() as folder:
                file = pathlib.Path(folder, "token")
                file.write_text("secret")
                with redlockd.Client(os.environ["REDLOCKD_SERVER"], token_file=file, renew_in="process") as client:
                    print(client.try_lock("a").token)
        """
        self.assertEqual(self.run_to_end(program), ["7"])

    def test_is_refused_in_a_frozen_program(self):
        program = self.start("""
            import sys
            sys.frozen = True
            redlockd.Client.from_environment("process").lock("a").acquire()
        """)
        self.assertIn("use renew_in='thread'", program.communicate(timeout=30)[1])
        self.assertEqual(self.server.calls, [])

    def test_stops_renewing_when_the_program_is_killed(self):
        program = self.start(HOLD_GIL)
        program.stdout.readline()
        until("renewals", lambda: len(self.server.messages("Renew")) >= 3)
        program.kill()
        program.wait()
        until("the renewal process to disconnect", lambda: not self.server.open_connections())
        renewals = len(self.server.messages("Renew"))
        time.sleep(0.6)
        self.assertEqual(len(self.server.messages("Renew")), renewals)


class ConformanceDriver(ProcessTest):
    def setUp(self):
        super().setUp()
        self.program = self.start("import runpy; runpy.run_module('redlockd.conformance', run_name='__main__')")

    def send(self, **command):
        self.program.stdin.write(json.dumps(command) + "\n")
        self.program.stdin.flush()
        return json.loads(self.program.stdout.readline())

    def test_passes_on_leases_and_closes(self):
        send, held = self.send, (200, {"held": {"name": "a", "fencingToken": "7"}})
        self.server.handler = override(acquire=[CONTENDED, CONTENDED, None], check=[(200, {"notHeld": {}}), held])
        self.assertEqual(send(do="lock", id=1, name="a", **{"try": True}), {"id": 1, "is": "busy"})
        self.assertLessEqual({("reason", ""), ("hold_left", None)}, send(do="lock", id=2, name="a").items())
        self.assertEqual(send(do="lock", id=3, name="a", at_most_for=60_000)["is"], "held")
        self.assertEqual(send(do="downgrade", id=3), {"id": 3, "is": "downgraded"})
        self.assertEqual(send(do="detach", id=3), {"id": 3, "is": "detached", "lock_id": "rl1_secret"})
        self.assertEqual(send(do="attach", id=4, lock_id="rl1_secret")["is"], "not_held")
        self.assertEqual(send(do="attach", id=5, lock_id="rl1_secret", ttl=9_000)["token"], 7)
        self.assertLessEqual({("id", 5), ("is", "lost")}, send(do="close", id=6).items())
        self.assertEqual(json.loads(self.program.stdout.readline()), {"id": 6, "is": "closed"})
        self.assertEqual(send(do="lock", id=7, name="a")["is"], "held")

    def test_executes_each_command(self):
        program, send = self.program, self.send
        self.assertEqual(send(do="lock", id=1, name="a", ttl=900), {"id": 1, "is": "held", "token": 7, "slot": 0})
        self.assertEqual(send(do="block", id=2, **{"for": 100}), {"id": 2, "is": "done"})
        self.assertGreater(send(do="valid", id=1)["valid_for"], 0)
        self.assertEqual(send(do="release", id=1, failed=True), {"id": 1, "is": "released"})
        self.assertEqual(send(do="release", id=1)["is"], "not_held")
        self.assertEqual(send(do="lead", id=3, name="a"), {"id": 3, "is": "leads", "token": 7})
        self.assertEqual(send(do="cancel", id=3), {"id": 3, "is": "follows"})
        self.assertEqual(json.loads(program.stdout.readline()), {"id": 3, "is": "cancelled"})
        self.assertEqual(send(do="leader", id=4, name="a"), {"id": 4, "is": "leader", "owner": None})
        self.assertEqual(send(do="lock", id=5, name="a", ttl=-1)["is"], "invalid")
        lost = 200, {"lost": {}}
        self.server.handler = lambda call, message: lost if call == "Renew" else lock_service(call, message)
        self.assertEqual(send(do="lock", id=6, name="a", ttl=900)["is"], "held")
        self.assertEqual(json.loads(program.stdout.readline())["is"], "lost")
        self.assertEqual(send(do="release", id=6)["is"], "not_held")
        self.assertEqual(send(do="lock", id=7, name="a")["is"], "held")
        released = len(self.server.messages("Release"))
        self.assertEqual((*program.communicate(timeout=30), program.returncode), ("", "", 0))
        self.assertEqual(len(self.server.messages("Release")), released + 1)


if __name__ == "__main__":
    unittest.main()
