"""The Python worker, with one thread per caller. ../README.md describes its protocol."""

import functools
import importlib
import os
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import redlockd
from windows import CONTENDED_WORK, TTL, CheckedLock, serve_windows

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


def run_caller(cycle: Cycle, lock: CheckedLock, deadline: int) -> int:
    """Repeats the cycle until the deadline, and returns the number of grants."""

    def work(requested_at: int, token: int | None) -> None:
        lock.enter(requested_at, token)
        if lock.is_contended:
            time.sleep(CONTENDED_WORK)
        lock.leave()

    grants = 0
    try:
        while (now := time.monotonic_ns()) < deadline:
            if cycle(lock.name, functools.partial(work, now)):
                grants += 1
            else:
                lock.check_refusal()
    except Exception:
        traceback.print_exc()
        os._exit(1)
    return grants


def main() -> None:
    """Runs one window for each line of standard input."""
    side, proxy, *ports = sys.argv[1:]
    cycle = connect(side, proxy, ports)

    def run_window(locks: list[CheckedLock], deadline: int) -> int:
        with ThreadPoolExecutor(len(locks)) as pool:
            return sum(pool.map(lambda lock: run_caller(cycle, lock, deadline), locks))

    serve_windows(run_window)


if __name__ == "__main__":
    main()
