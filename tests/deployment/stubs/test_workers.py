"""Takes the workers through faults. Both languages share each test's servers, because they mostly wait."""

import signal
import threading
from collections.abc import Callable
from functools import partial

from harness import (
    LOCALHOST,
    PATIENT,
    TIMEOUT,
    Proxy,
    Redis,
    Relay,
    SandboxTest,
    create_certificate,
    execute,
    run,
    start_proxy,
    start_thread,
    wait_until,
)

from .worker import EXIT_ERROR, EXIT_HELD, EXIT_INTERRUPTED, EXIT_LOST, PROGRAMS, Worker

#: In seconds. It is below the default, so that a renewal without `ttl` shows.
TTL = 8
#: A lease with this TTL neither expires nor is renewed during a test.
LONG_TTL = 300
#: The start of every lock ID, and thus a sign of a grant.
GRANT = b"rl1_"


class Workers(SandboxTest):
    def deploy(self, *flags: object) -> None:
        """Starts three nodes, a counter server and two proxies."""
        self.nodes = [Redis(self.sandbox) for _ in range(3)]
        urls = ",".join(node.url for node in self.nodes)
        servers = ["--nodes-urls", urls, "--fencing-url", Redis(self.sandbox).url, *PATIENT, "--fencing-timeout", "20s"]

        run(self.sandbox.binary, "bootstrap", *servers)
        self.first, self.second = (start_proxy(self.sandbox, "serve", *servers, *flags) for _ in range(2))
        self.urls = [self.first.url, self.second.url]

    def start_workers(self, *flags: object, ttl: int, wait: int = 0, steps: int = 600) -> list[Worker]:
        return [Worker(self.sandbox, name, self.urls, *flags, ttl=ttl, wait=wait, steps=steps) for name in PROGRAMS]

    def start_holders(self, *flags: object, ttl: int, steps: int = 600) -> list[Worker]:
        workers = self.start_workers(*flags, ttl=ttl, steps=steps)
        for worker in workers:
            worker.wait_until_working()
        return workers

    def start_behind_relay(self, language: str, loses: Callable[[bytes], bool], steps: int) -> Worker:
        """Starts a worker whose connection to the first proxy closes instead of delivering a chosen response."""
        relay = Relay(self.sandbox, self.first.port, loses)
        urls = [f"http://{LOCALHOST}:{relay.port}", self.second.url]
        return Worker(self.sandbox, language, urls, ttl=LONG_TTL, steps=steps)

    def time_left(self, lock: str) -> float:
        """Returns the seconds for which a quorum still stores a lock. It is negative for a free lock."""
        return sorted(int(node.command("PTTL", f"lock:{lock}")) for node in self.nodes)[1] / 1000

    def wait_for_renewals(self, workers: list[Worker]) -> None:
        def wait(worker: Worker) -> None:
            times = [self.time_left(worker.lock)]

            def has_risen() -> bool:
                times.append(self.time_left(worker.lock))
                return times[-1] > times[-2]

            worker.process.wait_until(has_risen, f"{worker.lock} is renewed")
            self.assertLessEqual(max(times), TTL)

        for waiting in [start_thread(partial(wait, worker)) for worker in workers]:
            waiting.result()

    def expect_release(self, worker: Worker, code: int, message: str) -> None:
        worker.expect_exit(code, message)
        self.assertLess(self.time_left(worker.lock), 0)

    def test_a_lock_with_tls_and_a_token_outlasts_a_rolling_restart_and_a_killed_proxy(self) -> None:
        certificate, key = create_certificate(self.directory)
        created = execute(self.sandbox.binary, "token", "app")
        (hashes,) = (line for line in created.stderr.splitlines() if line.startswith("tokens"))
        token, access = self.directory / "token", self.directory / "access.toml"
        token.write_text(created.stdout)
        access.write_text(f'[app]\n{hashes}\nlock = ["*"]\n')
        self.deploy("--tls-cert-file", certificate, "--tls-key-file", key, "--access-file", access)
        self.urls = [f"https://{proxy.address}" for proxy in (self.first, self.second)]

        without_ca = self.start_workers("--token-file", token, ttl=TTL)
        for worker in self.start_workers("--ca-file", certificate, ttl=TTL):
            worker.expect_exit(EXIT_ERROR, "token")
        workers = self.start_holders("--ca-file", certificate, "--token-file", token, ttl=TTL)

        # Each proxy is the only one for a while, and the first one must be reached again after its restart.
        for proxy in (self.first, self.second):
            proxy.process.stop(grace=TIMEOUT)
            self.wait_for_renewals(workers)
            proxy.start()
            proxy.wait_until_ready()
        self.first.process.stop()
        self.wait_for_renewals(workers)

        for worker in workers:
            worker.process.terminate()
            self.expect_release(worker, EXIT_INTERRUPTED, "interrupted")
        for worker in without_ca:
            worker.expect_exit(EXIT_ERROR, "")
            self.assertEqual(worker.steps(), 0)

    def test_a_lock_outlasts_a_hung_proxy_and_the_work_stops_before_the_expiry_if_both_hang(self) -> None:
        self.deploy()
        workers = self.start_holders(ttl=TTL)
        self.first.process.send_signal(signal.SIGSTOP)
        self.wait_for_renewals(workers)

        self.second.process.send_signal(signal.SIGSTOP)
        steps_before = [worker.steps() for worker in workers]
        for worker, before in zip(workers, steps_before, strict=True):
            worker.expect_exit(EXIT_LOST, "lost")
            # A step lasts at least a second, so a busy machine only lowers this number.
            self.assertLess(worker.steps() - before, TTL)

    def test_the_work_stops_when_its_lease_is_revoked(self) -> None:
        self.deploy()
        workers = self.start_holders(ttl=TTL)

        for worker in workers:
            run(self.sandbox.binary, "revoke", worker.lock, "--reason", "test", "--server", self.second.url)
        for worker in workers:
            self.expect_release(worker, EXIT_LOST, "lost")

    def test_a_release_reports_a_loss_that_no_renewal_has_found(self) -> None:
        self.deploy()

        def delete_after_grant(lock: str, response: bytes) -> bool:
            if GRANT in response:
                for node in self.nodes:
                    node.command("DEL", f"lock:{lock}")
            return False

        for worker in [self.start_behind_relay(name, partial(delete_after_grant, name), steps=0) for name in PROGRAMS]:
            worker.expect_exit(EXIT_LOST, "lease")

    def test_a_held_lock_is_reported_and_a_split_wait_keeps_its_place(self) -> None:
        self.deploy()
        acquire = partial(self.first.call, "Acquire", ttl=f"{LONG_TTL}s")
        lock_ids = [acquire(name=name, owner="rival")["granted"]["lockId"] for name in PROGRAMS]
        for worker in self.start_workers(ttl=TTL, wait=1):
            worker.expect_exit(EXIT_HELD, "held by rival")
        refusals = contended_calls(self.first)

        def wait_for_queues(length: int) -> None:
            wait_until(
                lambda: self.first.values("redlock_waiters") == [length * len(PROGRAMS)], f"{length} callers wait"
            )

        workers = self.start_workers(ttl=TTL, wait=600, steps=1)
        wait_for_queues(1)
        latecomers = [start_thread(partial(acquire, name=name, wait=f"{TIMEOUT}s")) for name in PROGRAMS]
        wait_for_queues(2)
        wait_until(lambda: contended_calls(self.first) >= refusals + len(workers), "each wait is split")
        wait_for_queues(2)

        for lock_id in lock_ids:
            self.first.call("Release", lockId=lock_id)
        # A latecomer never releases its lock, so the worker must have been first.
        for worker, latecomer in zip(workers, latecomers, strict=True):
            worker.expect_exit(0, "done")
            self.assertIn("granted", latecomer.result())

    def test_a_retry_takes_over_a_grant_whose_response_is_lost(self) -> None:
        self.deploy()
        lost = []

        def loses(response: bytes) -> bool:
            lost.append(GRANT in response)
            return lost[-1]

        for worker in [self.start_behind_relay(language, loses, steps=0) for language in PROGRAMS]:
            self.expect_release(worker, 0, "done")
        self.assertEqual(lost.count(True), len(PROGRAMS))

    def test_a_cancelled_acquire_releases_a_grant_in_transit(self) -> None:
        self.deploy()
        grants = threading.Semaphore(0)
        has_ended = threading.Event()
        self.sandbox.callback(has_ended.set)

        def holds_back(response: bytes) -> bool:
            if GRANT in response:
                grants.release()
                return has_ended.wait()
            return False

        workers = []
        for language in PROGRAMS:
            workers.append(self.start_behind_relay(language, holds_back, steps=600))
            self.assertTrue(grants.acquire(timeout=TIMEOUT))
            workers[-1].process.terminate()
        for worker in workers:
            self.expect_release(worker, EXIT_INTERRUPTED, "interrupted")

    def test_a_release_is_retried_and_its_lost_response_is_no_loss(self) -> None:
        self.deploy()

        def start(language: str) -> Worker:
            has_lock = threading.Event()

            def loses(response: bytes) -> bool:
                if GRANT in response:
                    has_lock.set()
                return has_lock.is_set() and self.time_left(language) < 0

            return self.start_behind_relay(language, loses, steps=0)

        for worker in [start(language) for language in PROGRAMS]:
            self.expect_release(worker, 0, "done")
        self.assertEqual(
            self.second.scrape()['redlock_requests_total{rpc="Release",outcome="not_held"}'], len(PROGRAMS)
        )


def contended_calls(proxy: Proxy) -> float:
    return proxy.scrape()['redlock_requests_total{rpc="Acquire",outcome="contended"}']
