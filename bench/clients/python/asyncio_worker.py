"""The asyncio worker, with one task per caller. ../README.md describes its protocol."""

import asyncio
import functools
import importlib
import sys
import time
from collections.abc import Awaitable, Callable

import redlockd.aio
from windows import CONTENDED_WORK, TTL, CheckedLock, serve_windows

#: A function that acquires a lock, awaits the work with the fencing token, if any, and releases the
#: lock. It returns false if the lock is held.
type Cycle = Callable[[str, Callable[[int | None], Awaitable[None]]], Awaitable[bool]]


def connect_redlockd(proxy: str) -> Cycle:
    """Returns the cycle of the redlockd client."""
    client = redlockd.aio.Client(proxy)

    async def cycle(name: str, work: Callable[[int | None], Awaitable[None]]) -> bool:
        lease = await client.try_lock(name, ttl=TTL, wait=0)
        if lease is None:
            return False
        await work(lease.token)
        await lease.release()
        return True

    return cycle


def connect_pottery(ports: list[str]) -> Cycle:
    """Returns the cycle of Pottery's `AIORedlock`, with one connection per caller and node."""
    pottery, redis = importlib.import_module("pottery"), importlib.import_module("redis.asyncio")
    nodes = {redis.Redis(host="127.0.0.1", port=int(port), max_connections=sys.maxsize) for port in ports}

    async def cycle(name: str, work: Callable[[int | None], Awaitable[None]]) -> bool:
        lock = pottery.AIORedlock(key=name, masters=nodes, auto_release_time=TTL)
        if not await lock.acquire(blocking=False):
            return False
        await work(None)
        await lock.release()
        return True

    return cycle


async def run_caller(cycle: Cycle, lock: CheckedLock, deadline: int) -> int:
    """Repeats the cycle until the deadline, and returns the number of grants."""

    async def work(requested_at: int, token: int | None) -> None:
        lock.enter(requested_at, token)
        if lock.is_contended:
            await asyncio.sleep(CONTENDED_WORK)
        lock.leave()

    grants = 0
    while (now := time.monotonic_ns()) < deadline:
        if await cycle(lock.name, functools.partial(work, now)):
            grants += 1
        else:
            lock.check_refusal()
    return grants


def main() -> None:
    """Runs one window for each line of standard input."""
    side, proxy, *ports = sys.argv[1:]
    cycle = connect_pottery(ports) if side == "pottery" else connect_redlockd(proxy)

    async def run_window(locks: list[CheckedLock], deadline: int) -> int:
        return sum(await asyncio.gather(*(run_caller(cycle, lock, deadline) for lock in locks)))

    with asyncio.Runner() as runner:
        serve_windows(lambda locks, deadline: runner.run(run_window(locks, deadline)))


if __name__ == "__main__":
    main()
