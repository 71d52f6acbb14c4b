"""One fault, and what every way in must achieve through it. All durations are in seconds."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count

from harness import CheckFailed, Sandbox, require, start_thread, wait_until

from .callers import Commands, Release, SafetyViolation, Unavailable
from .deployment import Deployment
from .faults import Fault, client_side, redis_side
from .ways import Programs, Way, quiet_ways

DEFAULT_TTL = 10
#: The manual's advice for `redlockd run`.
TTL_BEHIND_NGINX = 30
#: A lock with this TTL outlasts the trial if it is granted to nobody.
LONG_TTL = 240
#: The limit for an acquire and its release. A call that goes to a dead proxy takes at least 2 s.
FAST = 1.5
#: The time for which all calls must be fast. It exceeds the default TTL, and the time until the kernel's
#: last retransmission.
STREAK = 12
#: The time after the end of an outage within which everything must have recovered.
RECOVERY_TIMEOUT = 45
#: The time from the start of the fault until the awaited locks are released. The waiters have moved by then.
HANDOVER_DELAY = 6
#: A trial whose control took longer ran on a machine too busy for the default timeouts.
MAX_CONTROL_TIME = 0.4


class Trial:
    """A deployment that all ways share."""

    def __init__(self, sandbox: Sandbox, fault: Fault) -> None:
        self.sandbox = sandbox
        self.fault = fault
        self.deployment = Deployment(sandbox)
        #: The failed checks.
        self.problems: list[str] = []
        #: The longest time that the machine needed for a lock at the second proxy, which no fault affects.
        self.slowest_control = 0.0
        #: Set once the failovers have ended, or the trial has.
        self.is_calm = threading.Event()

        self._broke_safety_rule = False
        self._witness = self.deployment.proxies[1]
        self._numbers = count()
        self._leases: dict[str, list[Release]] = {}
        self._waiters: dict[str, Future[None]] = {}
        self._watches: dict[str, Callable[[], bool]] = {}
        self._awaited_lock_ids: list[str] = []

    def start(self, programs: Programs) -> Future[None]:
        """Runs the trial in the router's network, and then stops its processes."""

        def run() -> None:
            with self._recording("trial"):
                self._prepare(programs)
                self._run_fault()
            self.is_calm.set()
            for host in reversed(self.deployment.network.hosts):
                host.close()

        return self.deployment.network.router.start_thread(run)

    def may_repeat(self) -> bool:
        """Returns whether the trial only missed time limits, on a machine that was too busy for them."""
        return self.slowest_control > MAX_CONTROL_TIME and not self._broke_safety_rule

    def _prepare(self, programs: Programs) -> None:
        """Starts the servers and the callers, and gives each way its leases and its waiter."""
        self.deployment.start()
        self._ways = programs.start_ways(self.deployment)

        for way in self._ways:
            wait_until(partial(self._lock_once, way), f"{way.name} works", retry_on=(Unavailable,))
            # A load balancer answers the pings of `watch` for a dead proxy.
            if isinstance(way.caller, Commands) and not way.is_balanced:
                self._watches[way.name] = way.caller.start_watch(f"watched/{way.name}")

        first_grant = time.monotonic()
        for way in self._ways + quiet_ways(self.deployment):
            self._leases[way.name] = self._hold_leases(way)
        self._start_waiters()
        # Only a request on an open connection can arrive late, and a waiter may have taken the last idle one.
        for way in self._ways:
            self._lock_concurrently(way)

        # A fault just before a renewal leaves the least time for a failover.
        time.sleep((first_grant - 0.1 - time.monotonic()) % (DEFAULT_TTL / 3))

    def _run_fault(self) -> None:
        network, first_proxy = self.deployment.network, self.deployment.proxy_hosts[0]
        for host in self.fault.powered_off(self.deployment):
            network.power_off(host)
        network.cut(first_proxy, self.fault.cut_off(self.deployment))
        self._end_of_outage = time.monotonic() + self.fault.outage

        tasks = [start_thread(partial(self._check_way, way)) for way in self._ways]
        tasks.append(start_thread(self._release_awaited_locks))
        start_thread(lambda: self._measure_control(tasks))
        time.sleep(self.fault.outage)
        network.repair(first_proxy, self.fault.cut_off(self.deployment))

        with self._recording("proxies"):
            self.deployment.wait_until_healthy(RECOVERY_TIMEOUT)
        for task in tasks:
            task.result()
        for way in quiet_ways(self.deployment):
            self._release_leases(way)

    def _hold_leases(self, way: Way) -> list[Release]:
        """Acquires two locks. A session stays at one proxy, so jobs are added until the first proxy has one."""

        def sessions() -> float:
            return sum(self.deployment.proxies[0].values("redlock_sessions"))

        # See "Load balancers" in docs/deployment.md: amid other traffic, chance selects the proxy of a reconnect.
        shares_nginx = isinstance(way.caller, Commands) and "nginx" in way.name and way in self._ways
        is_known_limit = shares_nginx and self.fault.cut_off is redis_side
        ttl = TTL_BEHIND_NGINX if is_known_limit else DEFAULT_TTL

        earlier_sessions = sessions()
        leases: list[Release] = []
        while len(leases) < 2 or (isinstance(way.caller, Commands) and sessions() <= earlier_sessions):
            require(len(leases) < 8, f"a job of {way.name} uses the first proxy")
            leases.append(way.caller.acquire(f"{way.name}/held-{len(leases)}", ttl))
        return leases

    def _start_waiters(self) -> None:
        def wait_and_release(way: Way) -> None:
            release = way.caller.acquire(f"{way.name}/awaited", self._revealing_ttl(way), wait=RECOVERY_TIMEOUT)
            release()

        def waiters() -> float:
            return sum(sum(proxy.values("redlock_waiters")) for proxy in self.deployment.proxies)

        for way in self._ways:
            grant = self._witness.call("Acquire", name=f"{way.name}/awaited", ttl=f"{LONG_TTL}s", wait="30s")
            self._awaited_lock_ids.append(grant["granted"]["lockId"])
        for way in self._ways:
            self._waiters[way.name] = start_thread(partial(wait_and_release, way))
        wait_until(lambda: waiters() >= len(self._ways), "every way has a waiter", 30)

    def _release_awaited_locks(self) -> None:
        time.sleep(HANDOVER_DELAY)
        for lock_id in self._awaited_lock_ids:
            wait_until(partial(self._witness.call, "Release", lockId=lock_id), "an awaited lock is released")
        self.is_calm.set()

    def _measure_control(self, tasks: list[Future[None]]) -> None:
        """Updates `slowest_control` until all tasks have ended. Its measurements also cover its pauses."""
        pause = 0.5
        while not all(task.done() for task in tasks):
            start = time.monotonic()
            time.sleep(pause)
            with suppress(OSError):
                self._witness.call("Acquire", name=f"control/{next(self._numbers)}", ttl="1s")
            self.slowest_control = max(self.slowest_control, time.monotonic() - start - pause)

    def _revealing_ttl(self, way: Way) -> int:
        """Returns a TTL with which a lock that nobody holds fails the trial, unless that is a known limit."""
        # See "Load balancers" in docs/deployment.md: such a lock may stay blocked for one TTL.
        may_deliver_late = way.is_balanced and self.fault.cut_off is client_side
        return DEFAULT_TTL if may_deliver_late else LONG_TTL

    def _check_way(self, way: Way) -> None:
        with self._recording(f"{way.name}, first calls"), suppress(Unavailable):
            self._lock_concurrently(way)
        with self._recording(f"{way.name}, calls"):
            self._lock_until_fast(way)
        with self._recording(f"{way.name}, waiter"):
            self._waiters[way.name].result()
        self._release_leases(way)
        with self._recording(f"{way.name}, leftovers"):
            self._require_no_locks(way)
        if way.name in self._watches:
            with self._recording(f"{way.name}, watch"):
                self._require_watch_reacts(way)

    def _release_leases(self, way: Way) -> None:
        for release in self._leases[way.name]:
            with self._recording(f"{way.name}, lease"):
                release()

    def _lock_until_fast(self, way: Way) -> None:
        """Takes a new lock every second, until a streak of fast ones after the outage is complete."""
        starts_processes = isinstance(way.caller, Commands) and not way.is_balanced
        limit = FAST + (self.fault.startup_delay if starts_processes else 0)
        streak_start = self._end_of_outage
        results: list[str] = []

        while (start := time.monotonic()) < streak_start + STREAK:
            require(streak_start < self._end_of_outage + RECOVERY_TIMEOUT - STREAK, f"calls are fast again: {results}")

            is_granted = False
            with suppress(Unavailable):
                is_granted = self._lock_once(way)
            end = time.monotonic()

            if not is_granted or end - start > limit:
                streak_start = max(streak_start, end)
                results.append(f"{'granted' if is_granted else 'unavailable'} after {end - start:.1f} s")
            time.sleep(max(0, start + 1 - end))

    def _lock_concurrently(self, way: Way) -> None:
        for task in [start_thread(partial(self._lock_once, way)) for _ in range(3)]:
            task.result()

    def _lock_once(self, way: Way) -> bool:
        release = way.caller.acquire(f"{way.name}/short-{next(self._numbers)}", self._revealing_ttl(way))
        release()
        return True

    def _require_no_locks(self, way: Way) -> None:
        def is_free() -> bool:
            locks = self._witness.call("List", prefix=f"{way.name}/").get("locks", [])
            require(not locks, f"nobody holds {[lock['name'] for lock in locks]}")
            return True

        try:
            wait_until(is_free, "all locks are free", 15, retry_on=(CheckFailed,))
        except CheckFailed as error:
            raise SafetyViolation(error) from None

    def _require_watch_reacts(self, way: Way) -> None:
        def grant_and_check() -> bool:
            self._witness.call("Acquire", name=f"watched/{way.name}", ttl="0.5s")
            time.sleep(1)
            return self._watches[way.name]()

        wait_until(grant_and_check, "`watch` prints a grant", 15)

    @contextmanager
    def _recording(self, subject: str) -> Iterator[None]:
        """Records a failure and continues, so that one run reports the whole table."""
        try:
            yield
        except Exception as error:
            if isinstance(error, SafetyViolation):
                self._broke_safety_rule = True
            self.problems.append(f"{subject}: {type(error).__name__}: {error}")
