#!/usr/bin/env python3
"""Counts the round trips to Redis and the Redis commands per grant, for each lock type and interface."""

import argparse
import asyncio
import contextlib
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from drivers import AsyncDriver, build_driver, start_driver
from harness import PATIENT, Sandbox, Setup, one_server, wait_until
from servers import BenchmarkError, find_proxy, run_benchmark

Options = dict[str, Any]

# In seconds. A lease outlasts its first TTL, so that a watch has to check it.
TTL, HOLD_TIME, HANDOVER_TIME, ROW_TIMEOUT = 6, 7, 0.002, 120
# A caller's second acquire arrives while the lock is handed over.
GRANTS_PER_WAITER = 2
INTERFACES = ["stub", "session", "rust", "go", "python", "node", "java"]

#: For each lock type, the options of caller `n` out of `size`: without waiters, and with them.
#: Holds are last, because they stay in Redis.
TYPES: dict[str, Callable[[int, int], tuple[Options, Options]]] = {
    "exclusive": lambda n, size: ({"name": n}, {"name": "a"}),
    "shared": lambda n, size: ({"name": "a", "shared": True}, {"name": "a", "shared": n % 4 > 0}),
    "semaphore": lambda n, size: ({"name": "a", "slots": size}, {"name": "a", "slots": 4}),
    "path": lambda n, size: ({"name": n}, {"name": "a"}),
    "subtree": lambda n, size: ({"name": n, "subtree": True}, {"name": "a", "subtree": True}),
    "multikey": lambda n, size: ({"name": n, "and": [f"b{n}"]}, {"name": "a", "and": ["b"]}),
    "hold": lambda n, size: ({"name": n, "at_most_every": 79_200_000}, {"name": "a", "at_most_every": 79_200_000}),
}


class Row(NamedTuple):
    """One workload, which every interface runs."""

    lock_type: str
    has_waiters: bool
    has_watch: bool
    #: The number of concurrent callers.
    size: int

    def prefix(self) -> str:
        """Returns the start of the row's lock names."""
        return ("//" if self.lock_type in ("path", "subtree") else "") + "-".join(map(str, self)) + "/"

    def options(self, caller: int) -> Options:
        """Returns the lock options of one caller."""
        options = TYPES[self.lock_type](caller, self.size)[self.has_waiters]
        options.update(name=f"{self.prefix()}{options['name']}", ttl=TTL * 1000, wait=ROW_TIMEOUT * 1000)
        if "and" in options:
            options["and"] = [self.prefix() + name for name in options["and"]]
        return options


def read_counters(setup: Setup) -> tuple[float, int]:
    """Returns the round trips and the Redis commands so far, once the proxy has finished its cleanup."""
    wait_until(lambda: not any(setup.proxy.values("redlock_tasks")), "the proxy is idle")
    commands = setup.nodes[0].command("INFO", "stats").partition("total_commands_processed:")[2].split()[0]
    return sum(setup.proxy.values("redlock_node_batch_size_count")), int(commands)


def start_watch(setup: Setup, prefix: str, stack: contextlib.ExitStack) -> None:
    """Runs `redlockd watch` until `stack` closes."""
    proxy = setup.proxy
    command = [proxy.sandbox.binary, "watch", "--prefix", prefix, "--server", proxy.url]
    watch = proxy.sandbox.spawn(f"watch-{prefix.strip('/')}", command)
    stack.callback(wait_until, lambda: not any(proxy.values("redlock_watchers")), "the watch ends")
    stack.callback(watch.stop)
    stack.callback(watch.wait_until, lambda: watch.find(prefix), "the watch prints an event")
    watch.wait_until(lambda: watch.find("^complete"), "the watch reports all events")


async def measure(row: Row, setup: Setup, driver: AsyncDriver) -> str:
    """Runs a row through one interface, and returns its table cell."""
    rounds = GRANTS_PER_WAITER if row.has_waiters else 1

    async def call(caller: int) -> None:
        for _ in range(rounds):
            lease = await driver.lock(**row.options(caller))
            await asyncio.sleep(HANDOVER_TIME if row.has_waiters else HOLD_TIME)
            # Only failed work frees a hold for the next waiter.
            await driver.release(lease, failed=row.has_waiters and row.lock_type == "hold")

    with contextlib.ExitStack() as stack:
        if row.has_watch:
            await asyncio.to_thread(start_watch, setup, row.prefix(), stack)
        before = await asyncio.to_thread(read_counters, setup)
        await asyncio.wait_for(asyncio.gather(*map(call, range(row.size))), ROW_TIMEOUT)
        after = await asyncio.to_thread(read_counters, setup)
    if driver.failures:
        raise BenchmarkError(f"{row} failed")

    round_trips, commands = ((new - old) / (row.size * rounds) for old, new in zip(before, after, strict=True))
    return f"{round_trips:.1f} / {commands:.0f}"


async def print_table(rows: list[Row], commands: dict[str, list[str]]) -> None:
    """Gives each interface its own proxy and Redis server, and runs each row on all of them at once."""
    binary = await asyncio.to_thread(Path(find_proxy()).resolve)
    async with contextlib.AsyncExitStack() as stack:
        sides = []
        for command in commands.values():
            setup = one_server(stack.enter_context(Sandbox(binary=binary)), *PATIENT)
            driver = await stack.enter_async_context(start_driver(command, setup.proxy.url))
            await driver.release(await asyncio.wait_for(driver.lock(wait=60_000), ROW_TIMEOUT), failed=False)
            sides.append((setup, driver))

        print(f"| Type | Waiters | Watch | Callers | {' | '.join(commands)} |")
        print("| --- | --- | --- | ---: |" + " ---: |" * len(commands), flush=True)
        for row in rows:
            cells = await asyncio.gather(*(measure(row, *side) for side in sides))
            marks = ["yes" if is_set else "" for is_set in (row.has_waiters, row.has_watch)]
            print("| " + " | ".join([row.lock_type, *marks, str(row.size), *cells]) + " |", flush=True)


def main() -> None:
    """Measures the selected rows."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Set REDLOCKD and RUST_HOLDER; see README.md.")
    parser.add_argument("--types", nargs="+", choices=TYPES, default=TYPES, help="run only these lock types")
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=INTERFACES, help="run only these")
    parser.add_argument("--sizes", nargs="+", type=int, default=[20, 100], help="set the callers (default: 20 100)")
    arguments = parser.parse_args()
    if not all(2 <= size <= 1000 for size in arguments.sizes):
        parser.error(f"--sizes must be between 2 and 1000, the slots of a semaphore, got {arguments.sizes}")

    types = [name for name in TYPES if name in arguments.types]
    rows = [Row(*values) for values in itertools.product(types, (False, True), (False, True), arguments.sizes)]
    try:
        asyncio.run(print_table(rows, {name: build_driver(name) for name in arguments.interfaces}))
    except TimeoutError:
        raise BenchmarkError(f"a driver took more than {ROW_TIMEOUT} s for a row") from None


if __name__ == "__main__":
    run_benchmark(main)
