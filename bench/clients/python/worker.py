"""The Python worker, with one thread per caller. ../README.md describes its protocol."""

import functools
import importlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import redlockd

TTL = 10
# Seconds for which the waiting sides wait for a held lock. No window is longer.
WAIT = 3600

#: A function that acquires a lock, calls the work with the fencing token, if any, and releases the
#: lock. It returns false if the lock is held.
Cycle = Callable[[str, Callable[["int | None"], None]], bool]


def connect_redlockd(proxy: str, wait: float) -> Cycle:
    """Returns the cycle of the redlockd client."""
    client = redlockd.Client(proxy)

    def cycle(name: str, work: Callable[[int | None], None]) -> bool:
        lease = client.try_lock(name, ttl=TTL, wait=wait)
        if lease is None:
            return False
        work(lease.token)
        # Unlike the end of a `with` block, this call raises an error if the release fails.
        lease.release()
        return True

    return cycle


def connect_redlock_py(ports: list[str]) -> Cycle:
    """Returns the cycle of redlock-py, which only logs a failed release."""
    from redlock import Redlock  # type: ignore[import-not-found]

    manager = Redlock([{"host": "127.0.0.1", "port": int(port)} for port in ports], retry_count=1, retry_delay=0.001)

    def cycle(name: str, work: Callable[[int | None], None]) -> bool:
        lock = manager.lock(name, TTL * 1000)
        if not lock:
            return False
        work(None)
        manager.unlock(lock)
        return True

    return cycle


def connect_redis_py(port: str) -> Cycle:
    """Returns the cycle of redis-py's `Lock`, which polls a held lock at its default interval."""
    client = importlib.import_module("redis").Redis(host="127.0.0.1", port=int(port))

    def cycle(name: str, work: Callable[[int | None], None]) -> bool:
        with client.lock(name, timeout=TTL, blocking_timeout=WAIT):
            work(None)
        return True

    return cycle


def connect_drop_in(proxy: str, port: str) -> Cycle:
    """Returns the cycle of the drop-in for redis-py's `Lock`, in its last stage."""
    from redlockd import redis_py

    redis_py.install(stage="redlockd", namespace="bench", client=redlockd.Client(proxy))
    client = importlib.import_module("redis").Redis(host="127.0.0.1", port=int(port))

    def cycle(name: str, work: Callable[[int | None], None]) -> bool:
        with client.lock(name, timeout=TTL, blocking_timeout=WAIT) as lock:
            work(lock.fencing_token)
        return True

    return cycle


def connect(side: str, proxy: str, ports: list[str]) -> Cycle:
    """Returns the cycle of a side."""
    if side == "redlock-py":
        return connect_redlock_py(ports)
    if side == "drop-in":
        return connect_drop_in(proxy, ports[0])
    if side == "redis-py":
        return connect_redis_py(ports[0])
    return connect_redlockd(proxy, WAIT if side == "redlockd-wait" else 0)


class CheckedLock:
    """A lock name with the state that detects overlapping holders and non-increasing tokens."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_contended = False
        #: The longest acquire of the current window, in nanoseconds.
        self.longest_wait = 0
        self._held = threading.Lock()
        self._last_token = 0

    def work(self, requested_at: int, token: int | None) -> None:
        """Checks one grant, and records how long its caller waited."""
        if not self._held.acquire(blocking=False):
            raise RuntimeError(f"{self.name} has two holders")
        self.longest_wait = max(self.longest_wait, time.monotonic_ns() - requested_at)
        if token is not None:
            if token <= self._last_token:
                raise RuntimeError(f"{self.name}: token {token} follows {self._last_token}")
            self._last_token = token
        if self.is_contended:
            time.sleep(0.002)
        self._held.release()


def run_caller(cycle: Cycle, lock: CheckedLock, deadline: int) -> int:
    """Repeats the cycle until the deadline, and returns the number of grants."""
    grants = 0
    try:
        while (now := time.monotonic_ns()) < deadline:
            if cycle(lock.name, functools.partial(lock.work, now)):
                grants += 1
            elif not lock.is_contended:
                raise RuntimeError(f"the free lock {lock.name} was refused")
    except Exception:
        traceback.print_exc()
        os._exit(1)
    return grants


def main() -> None:
    """Runs one window for each line of standard input."""
    side, proxy, *ports = sys.argv[1:]
    cycle = connect(side, proxy, ports)
    locks: list[CheckedLock] = []
    for line in sys.stdin:
        callers, names, milliseconds = map(int, line.split())
        locks += [CheckedLock(f"bench/{index}") for index in range(len(locks), names)]
        for lock in locks:
            lock.is_contended = names < callers
            lock.longest_wait = 0

        started = time.monotonic_ns()
        deadline = started + milliseconds * 1_000_000
        with ThreadPoolExecutor(callers) as pool:
            runs = [pool.submit(run_caller, cycle, locks[index % names], deadline) for index in range(callers)]

        longest_wait = max(lock.longest_wait for lock in locks)
        print(sum(run.result() for run in runs), time.monotonic_ns() - started, longest_wait, flush=True)


if __name__ == "__main__":
    main()
