"""Crosses each documented way to call the proxies with each outage.

Every outage has its own three nodes, counter server and two proxies. Its callers run at once, and
so do two outages, because they mostly wait for a TTL to pass.
"""

import re
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import count

from harness import (
    LOCALHOST,
    Proxy,
    Redis,
    Relay,
    Sandbox,
    SandboxTest,
    execute,
    require,
    run,
    start_proxy,
    start_thread,
    wait_until,
)

from .callers import DEADLINE, TTL, CallFailed, Library, Release, connect_callers, generate_stub, ignore_http_proxies
from .monitoring import expect, repeat, run_rule_tests, series, tile_query

#: The response time of a slow node, in seconds. It is well within the proxies' timeout.
SLOW = 0.4
#: The number of consecutive acquires that must have the expected result. They reach both proxies.
STREAK = 4


class Deployment:
    """Three nodes, a counter server and two proxies. Each proxy has its own path to each node."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.nodes = [Redis(sandbox) for _ in range(3)]
        self.counter = Redis(sandbox)
        self.paths = [[Relay(sandbox, node.port) for node in self.nodes] for _ in range(2)]

        run(sandbox.binary, "bootstrap", *self._flags(self.paths[0]))
        self.proxies = [start_proxy(sandbox, "serve", *self._flags(paths)) for paths in self.paths]

    def _flags(self, paths: list[Relay]) -> list[str]:
        urls = ",".join(f"redis://{LOCALHOST}:{path.port}" for path in paths)
        servers = ["--nodes-urls", urls, "--nodes-names", "a,b,c", "--fencing-url", self.counter.url]
        # A busy machine must not look like an outage, but a hang must end before a caller's deadline.
        return [*servers, "--nodes-timeout", "5s", "--fencing-timeout", "2s"]

    def kill_counter(self) -> None:
        self.counter.kill()

    def hang_counter(self) -> None:
        self.counter.process.send_signal(signal.SIGSTOP)

    def fill_nodes(self) -> None:
        for node in self.nodes:
            node.command("CONFIG", "SET", "maxmemory", 1)

    def slow_nodes(self) -> None:
        for path in self.paths[0] + self.paths[1]:
            path.delay = SLOW

    def isolate_first_proxy(self) -> None:
        for path in self.paths[0][:2]:
            path.cut()

    def kill_first_proxy(self) -> None:
        self.proxies[0].process.stop()


@dataclass(frozen=True)
class Outage:
    start: Callable[[Deployment], None]
    #: A pattern for the cause in the output of `redlockd nodes` at the first proxy.
    diagnosis: str
    alert: str
    #: A pattern for the error of an acquire, or `None` if locks are still granted.
    error: str | None = None
    #: The deadline of a stub's acquire, in seconds. A library ignores it, and then gets its lock.
    deadline: float = DEADLINE


OUTAGES = (
    Outage(Deployment.kill_counter, "^no locks.*counter", "RedlockUnavailable", "counter|fencing token"),
    Outage(Deployment.hang_counter, "^no locks.*counter", "RedlockUnavailable", "counter|fencing token"),
    Outage(Deployment.fill_nodes, "^no locks.*memory", "RedlockUnavailable", "memory"),
    Outage(Deployment.slow_nodes, "responds slowly", "RedlockAttemptsAbandoned", "deadline", deadline=SLOW / 2),
    Outage(Deployment.isolate_first_proxy, "^no locks.*vote", "RedlockNoQuorum"),
    Outage(Deployment.kill_first_proxy, "refused", "RedlockProxyDown"),
)


def match(pattern: str, text: str) -> None:
    if not re.search(pattern, text, re.IGNORECASE):
        raise CallFailed(f"expected {pattern!r}, got: {text}")


def retry(check: Callable[[], None]) -> None:
    """Repeats a check until no call fails. A proxy or a load balancer needs time to detect an outage."""

    def passes() -> bool:
        time.sleep(0.5)
        check()
        return True

    wait_until(passes, "the check passes", 45, retry_on=(CallFailed,))


class Trial:
    """One outage, and the callers that hold a lease through it."""

    def __init__(self, sandbox: Sandbox, outage: Outage) -> None:
        self.sandbox = sandbox
        self.outage = outage
        self.deployment = Deployment(sandbox)
        self.callers = connect_callers(sandbox, self.deployment.proxies)
        self._names = map("job/{}".format, count())
        self._leases: dict[str, tuple[str, Release]] = {}
        #: The failed checks.
        self.problems: list[str] = []

    def run(self) -> None:
        self._for_each_caller("first lease", self._hold)

        self.outage.start(self.deployment)
        self._check("nodes", lambda: retry(self._check_diagnosis))
        # By then, the health checks have reacted, and a lease that they cut off has expired.
        expiry = time.monotonic() + 5 + TTL

        before = self._scrape()
        self._for_each_caller("acquires", self._check_acquires)
        after = self._scrape()

        time.sleep(max(0, expiry - time.monotonic()))
        self._for_each_caller("lease", self._check_lease)
        self._check("monitoring", lambda: self._check_monitoring(before, after))

    def _check(self, what: str, check: Callable[[], None]) -> None:
        """Records a failure and continues, so that one run reports the whole table."""
        try:
            check()
        except Exception as error:
            self.problems.append(f"{what}: {type(error).__name__}: {error}")

    def _for_each_caller(self, what: str, check: Callable[[str], None]) -> None:
        threads = [start_thread(partial(self._check, f"{way}, {what}", partial(check, way))) for way in self.callers]
        for thread in threads:
            thread.result()

    def _hold(self, way: str) -> None:
        def acquire() -> None:
            name = next(self._names)
            self._leases[way] = name, self.callers[way].acquire(name)

        retry(acquire)

    def _check_diagnosis(self) -> None:
        result = execute(self.sandbox.binary, "nodes", "--server", self.deployment.proxies[0].address)
        match(self.outage.diagnosis, result.stdout + result.stderr)

    def _check_acquires(self, way: str) -> None:
        """Waits for a streak of the expected result. Every lock is new, so any contention ends the check."""
        caller = self.callers[way]
        ignores_deadline = self.outage.deadline < DEADLINE and isinstance(caller, Library)
        expected = "^granted$" if self.outage.error is None or ignores_deadline else self.outage.error

        def check_streak() -> None:
            for _ in range(STREAK):
                try:
                    release = caller.acquire(next(self._names), self.outage.deadline)
                except CallFailed as error:
                    match(expected, str(error))
                else:
                    release()
                    match(expected, "granted")

        retry(check_streak)

    def _check_lease(self, way: str) -> None:
        require(way in self._leases, "the caller has a lease")
        name, release = self._leases[way]

        witness = self.deployment.proxies[1]
        require("held" in witness.call("Get", name=name), f"{name} is still held")
        release()
        wait_until(lambda: "held" not in witness.call("Get", name=name), f"{name} is released", TTL / 2)

    def _scrape(self) -> dict[Proxy, dict[str, float]]:
        return {proxy: proxy.scrape() for proxy in self.deployment.proxies if proxy.process.poll() is None}

    def _check_monitoring(self, before: dict[Proxy, dict[str, float]], after: dict[Proxy, dict[str, float]]) -> None:
        inputs = []
        for proxy in self.deployment.proxies:
            target = f'job="redlockd",instance="{proxy.address}"'
            inputs.append(series("up", f"{int(proxy in after)}x20", target))
            inputs += repeat(before.get(proxy, {}), after.get(proxy, {}), target)

        checks = [expect(f'group(ALERTS{{alertname="{self.outage.alert}",alertstate="firing"}})', {"{}": 1})]
        if self.outage.error is not None:
            checks.append(expect(f"{tile_query('Locks')} < bool 0", {"{}": 1}))
        run_rule_tests(self.sandbox.directory, [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}])


class Outages(SandboxTest):
    def test_every_way_in_through_every_outage(self) -> None:
        ignore_http_proxies(self.sandbox)
        generate_stub(self.directory)

        for index in range(0, len(OUTAGES), 2):
            with ExitStack() as stack:
                self.run_together([Trial(stack.enter_context(Sandbox()), row) for row in OUTAGES[index : index + 2]])

    def run_together(self, trials: list[Trial]) -> None:
        threads = [start_thread(trial.run) for trial in trials]
        for trial, thread in zip(trials, threads, strict=True):
            with self.subTest(trial.outage.start.__name__):
                thread.result()
                if trial.problems:
                    trial.sandbox.print_logs()
                    self.fail("\n".join(trial.problems))
