"""Integration tests against real proxies and nodes."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.request
from hashlib import sha256
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP
from unittest.mock import patch

from cluster import Cluster
from mock_proxy import until

import redlockd
import redlockd.aio
from redlockd import clock
from redlockd.connection import Connection
from redlockd.proxy import Proxy

#: The TTL in seconds of a lease whose renewal a test waits for. It leaves over 3 s for the renewal.
SHORT_TTL = 6


class ClusterTestCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster()
        cls.addClassCleanup(cls.cluster.end)
        cls.client = redlockd.Client(cls.cluster.url)
        cls.addClassCleanup(cls.client.close)


class Locking(ClusterTestCase):
    def test_invalid_options_are_rejected(self):
        for options, field in (({"ttl": 0.001}, "ttl"), ({"slots": 2_000}, "slots"), ({"owner": "a;b"}, "owner")):
            with self.subTest(options), self.assertRaisesRegex(redlockd.Invalid, field):
                self.client.lock("f", **options).acquire()
        for options in ({"ttl": "10s"}, {"wait": -1}, {"slots": 0}, {"notice": float("nan")}, {"ttl": None}):
            with self.subTest(options), self.assertRaises(redlockd.Invalid):
                self.client.lock("f", **options)

    def test_works_as_a_decorator(self):
        @self.client.locked("g")
        def owner(name):
            return self.client.leader(name)

        self.assertIn(f":{os.getpid()}", owner("g"))
        self.assertIsNone(self.client.leader("g"))
        with self.assertRaises(TypeError):
            self.client.locked("g")(asyncio.sleep)

    def test_can_be_shared_by_threads(self):
        lock, holders = self.client.lock("h", wait=30), []

        def work():
            with lock:
                holders.append(1)
                self.assertEqual(len(holders), 1)
                holders.pop()

        threads = [threading.Thread(target=work) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.assertIsNone(self.client.leader("h"))


class Scale(ClusterTestCase):
    def test_a_thousand_leases_use_few_threads_and_connections(self):
        def count():
            return threading.active_count(), len(list(Path("/proc/self/fd").iterdir()))

        async def hold(client, number, all_held):
            async with client.lock(f"many/{number}", ttl=30, wait=120) as lease:
                leases.append(lease)
                if len(leases) == 1_000:
                    all_held.set()
                await all_held.wait()
                taken = lease._state.renewed
                while lease._state.renewed == taken:
                    await asyncio.sleep(1)
                self.assertTrue(lease.is_valid)
                if number % 50 == 0:
                    counts.append(count())

        async def main():
            all_held = asyncio.Event()
            async with redlockd.aio.Client(self.cluster.url) as client:
                await asyncio.gather(*(hold(client, number, all_held) for number in range(1_000)))

        leases, counts, before = [], [], count()
        asyncio.run(main())
        threads, files = map(max, zip(*counts, strict=True))
        self.assertLess(threads - before[0], 8)
        self.assertLess(files - before[1], 350)


class Batches(ClusterTestCase):
    def test_many_leases_are_renewed_in_batches(self):
        async def call(proxy, method, message, *arguments, call=Proxy.call):
            sent, response = await call(proxy, method, message, *arguments)
            batched.extend(response.get("results", ()))
            return sent, response

        batched = []
        with patch.object(Proxy, "call", call), redlockd.Client(self.cluster.url) as client:
            ended, *leases = (client.lock(f"batch/{number}", ttl=SHORT_TTL).acquire() for number in range(300))
            engine, started = ended._engine, clock.now()
            engine.run(
                engine.manager.release(ended.name, ended._state.lock_id, engine.manager.proxies[0], started + 30, 0.0)
            )
            until("a renewal of every lease", lambda: all(lease._state.renewed > started for lease in leases))
            until("batches", lambda: sum("renewed" in result for result in batched) >= len(leases))
            self.assertTrue(ended.lost.wait(20))
            self.assertIn("no longer store", str(ended._state.loss))
            self.assertTrue(all(lease.is_valid for lease in leases))


class Failover(ClusterTestCase):
    def test_leases_survive_a_hung_or_killed_proxy(self):
        with self.cluster.proxy() as first, redlockd.Client([first.url, self.cluster.url]) as client:
            leases = [client.lock(f"a/{number}", ttl=9).acquire() for number in range(200)]
            first.signal(SIGSTOP)
            until("renewals at the second proxy", lambda: all(lease._state.proxy == 1 for lease in leases))
            self.assertTrue(all(lease.is_valid for lease in leases))
            first.signal(SIGCONT)
            for lease in leases:
                lease.release()
            with client.lock("b", ttl=SHORT_TTL) as lease:
                first.signal(SIGKILL)
                killed = clock.now()
                until("a renewal", lambda: lease._state.renewed > killed)
                self.assertTrue(lease.is_valid)

    def test_waiter_moves_to_another_proxy(self):
        with self.cluster.proxy() as first, redlockd.Client([first.url, self.cluster.url]) as client:
            held = self.client.lock("c").acquire()
            waiter = threading.Thread(target=lambda: client.lock("c", wait=60).acquire().release())
            waiter.start()
            time.sleep(0.3)
            first.signal(SIGSTOP)
            held.release()
            waiter.join(30)
            self.assertFalse(waiter.is_alive())


class Cancellation(ClusterTestCase):
    def test_cancelled_acquire_leaks_no_lease(self):
        async def main():
            async with redlockd.aio.Client(self.cluster.url) as client:
                for number in range(50):

                    async def hold(number=number):
                        async with client.lock("a", wait=30, ttl=120):
                            await asyncio.Event().wait()

                    task = asyncio.create_task(hold())
                    # Vary the cancellation from before the request to after the grant.
                    await asyncio.sleep(number / 5_000)
                    task.cancel()
                    with self.assertRaises(asyncio.CancelledError):
                        await task
                # A leaked lease would outlast this wait.
                async with client.lock("a", wait=30, ttl=60):
                    pass

        asyncio.run(main())


class LongWaits(ClusterTestCase):
    def waiters(self, name):
        request = urllib.request.Request(
            f"{self.cluster.url}/redlock.v1.LockService/Get",
            json.dumps({"name": name}).encode(),
            {"content-type": "application/json"},
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=20) as response:
            return [waiter["owner"] for waiter in json.load(response).get("line", [])]

    def test_cancelled_waiter_leaves_the_queue_even_if_the_disconnect_is_hidden(self):
        async def main():
            async with redlockd.aio.Client(self.cluster.url) as client:
                waiter = asyncio.create_task(client.lock("b", wait=600).acquire())
                await asyncio.to_thread(until, "the waiter", lambda: self.waiters("b"))
                waiter.cancel()
                await asyncio.to_thread(until, "an empty queue", lambda: not self.waiters("b"))

        # The one request outlasts the test, so only an abandon request can remove it.
        with patch.object(Connection, "half_close"), patch("redlockd.acquisition._MAX_WAIT_SLICE", 600):
            with self.client.lock("b", ttl=120):
                asyncio.run(main())


class Example(ClusterTestCase):
    def test_concurrent_workers_lose_no_increment(self):
        with tempfile.TemporaryDirectory() as folder:
            program = [sys.executable, str(Path(__file__).parents[1] / "examples/worker.py"), f"{folder}/count", "10"]
            environment = {**os.environ, "REDLOCKD_SERVER": self.cluster.url}
            workers = [subprocess.Popen(program, env=environment, stdout=subprocess.DEVNULL) for _ in range(3)]
            self.assertEqual([worker.wait(60) for worker in workers], [0, 0, 0])
            self.assertEqual((Path(folder) / "count").read_text().split()[0], "30")


class Transports(unittest.TestCase):
    """TLS with a client certificate, bearer tokens, and Unix sockets."""

    def test_every_transport_and_credential_can_acquire(self):
        with tempfile.TemporaryDirectory() as folder:
            self.files = Path(folder)
            self.create_certificates()
            (self.files / "token").write_text("rlt_secret\n")
            worker = f'certificates = ["dns:worker"]\ntokens = ["sha256:{sha256(b"rlt_secret").hexdigest()} test"]'
            local = f'[local]\nusers = ["{os.getuid()}"]\nlock = ["*"]\n'
            (self.files / "access").write_text(f'[worker]\n{worker}\nlock = ["a*"]\n{local}')
            tls = ["--tls-cert-file", "proxy.pem", "--tls-key-file", "proxy.key", "--tls-client-ca-file", "ca.pem"]
            files = [*tls, "--access-file", "access", "--socket", "socket"]
            flags = [flag if flag.startswith("--") else str(self.files / flag) for flag in files]
            with Cluster(*flags, "--tls-plaintext", "true") as cluster:
                self.check_access(cluster)

    def check_access(self, cluster):
        tls, ca = f"https://{cluster.address}", {"ca_file": self.file("ca.pem")}
        certificate = {"cert_file": self.file("worker.pem"), "key_file": self.file("worker.key")}
        token = {"token_file": self.file("token")}
        transports = (
            (tls, {**ca, **certificate}),
            (tls, {**ca, **token}),
            (cluster.url, token),
            (f"unix:{self.files}/socket", {}),
        )
        with contextlib.ExitStack() as stack:
            states = []
            for number, (server, options) in enumerate(transports):
                client = stack.enter_context(redlockd.Client(server, **options))
                states.append(stack.enter_context(client.lock(f"a{number}", ttl=SHORT_TTL))._state)
            for transport, state in zip(transports, states, strict=True):
                until(f"a renewal with {transport}", lambda state=state: state.renewed > state.min_hold_until)
        with redlockd.Client(tls, **ca) as client, self.assertRaises(redlockd.NotAllowed):
            client.lock("a").acquire()
        with redlockd.Client(tls, **ca, **token) as client, self.assertRaises(redlockd.NotAllowed):
            client.lock("b").acquire()

    def file(self, name):
        return str(self.files / name)

    def create_certificates(self):
        """Creates a CA and certificates for the proxy and a client."""

        def openssl(*arguments):
            subprocess.run(["openssl", *arguments], check=True, capture_output=True, cwd=self.files)

        new = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        signs = ["-subj", "/CN=ca", "-addext", "keyUsage=critical,keyCertSign"]
        openssl("req", "-x509", *new, *signs, "-keyout", "ca.key", "-out", "ca.pem")
        for name, alternative in (("proxy", "IP:127.0.0.1"), ("worker", "DNS:worker")):
            openssl("req", *new, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.csr")
            (self.files / "extensions").write_text(f"subjectAltName={alternative}\nauthorityKeyIdentifier=keyid\n")
            sign = ["-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial", "-extfile", "extensions"]
            openssl("x509", "-req", "-in", f"{name}.csr", *sign, "-out", f"{name}.pem")


if __name__ == "__main__":
    unittest.main()
