"""The cost rows: the CPU time of each lock type's operations beside few and many held locks."""

import base64
import contextlib
import http.client
import itertools
import json
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from cpu import own_cpu_seconds
from results import Result
from servers import START_TIMEOUT, BenchmarkError, Servers, find_proxy, start_servers

Message = dict[str, Any]

FEW, MANY = 500, 5000
WINDOWS, CALLS_PER_WINDOW = 3, 15
# The number of held locks that one call acquires.
FILL_SIZE = 50
# Seconds within which a proxy writes the metadata of new leases.
METADATA_DELAY = 2.5
# The highest ratio that counts as no growth.
MAX_FLAT_RATIO = 1.5

SUBTREE = {"subtree": True, "mode": "LOCK_MODE_ALL"}
#: For each lock type, the request for lock number `n` beside `size` held locks.
REQUESTS: dict[str, Callable[[int, int], Message]] = {
    "exclusive": lambda n, size: {"name": f"orders/{n}"},
    "shared": lambda n, size: {"name": "orders", "mode": "LOCK_MODE_SHARED"},
    "semaphore": lambda n, size: {"name": "orders", "slots": size // 5},
    "path": lambda n, size: {"name": f"//orders/{n}"},
    "subtree": lambda n, size: {"name": f"//orders/{n}", **SUBTREE},
    "multikey": lambda n, size: {"name": f"orders/{n}", "moreNames": [f"stock/{n}"], "mode": "LOCK_MODE_ALL"},
    "hold": lambda n, size: {"name": f"orders/{n}", "mode": "LOCK_MODE_HOLD", "holdFor": "79200s"},
}
COST_ROWS = [f"costs-{lock_type}" for lock_type in REQUESTS]


class Cost(NamedTuple):
    """The CPU time of one call, in microseconds."""

    redis: float
    proxy: float


class Deployment:
    """A proxy with one Redis server, on which `size` locks of one type are held."""

    def __init__(self, servers: Servers, connection: http.client.HTTPConnection, lock_type: str, size: int) -> None:
        #: The cost of each call, by operation.
        self.costs: dict[str, list[Cost]] = defaultdict(list)
        self._servers = servers
        self._connection = connection
        self._requests = ({**REQUESTS[lock_type](n, size), "ttl": "290s"} for n in itertools.count())
        # A semaphore has at most 1,000 slots, and the measured calls need a free one.
        self._held = size // 5 * 9 // 10 if lock_type == "semaphore" else size

    def fill(self) -> None:
        """Acquires the held locks."""
        for first in range(0, self._held, FILL_SIZE):
            requests = list(itertools.islice(self._requests, min(FILL_SIZE, self._held - first)))
            response = self._call("CallBatchService/CallBatch", {"calls": [{"acquire": each} for each in requests]})
            for request, result in zip(requests, response["results"], strict=True):
                # The requests of one batch can compete for a slot.
                if "granted" not in result.get("acquire", {}):
                    self._measure("", "Acquire", request, "granted")
        self.costs.clear()

    def run_operations(self) -> None:
        """Measures each operation once, apart from `Get`."""
        request = next(self._requests)
        lease = self._acquire("acquire", request, attempt=1)
        self._measure("renew", "Renew", {**lease, "ttl": "290s"}, "renewed")
        self._measure("check", "Check", lease, "held")
        # A semaphore has no name that is sure to be refused. A subtree competes with all paths below.
        if "slots" not in request:
            name = request["name"]
            competitor = {"name": "//orders", **SUBTREE} if name.startswith("//") else {"name": name}
            self._measure("refuse a competitor", "Acquire", competitor, "contended")
        self._measure("release", "Release", lease, "RELEASE_OUTCOME_RELEASED")

        self._measure("renew an ended lease", "Renew", {**lease, "ttl": "290s"}, "lost")
        self._measure("check an ended lease", "Check", lease, "notHeld")
        self._measure("release an ended lease", "Release", lease, "RELEASE_OUTCOME_NOT_HELD")

        lease = self._acquire("retry an acquire", next(self._requests), attempt=2)
        self._call("LockService/Release", lease)

    def run_get(self) -> None:
        """Measures `Get` once."""
        request = next(self._requests)
        response = self._call("LockService/Acquire", request)
        _require_outcome("Acquire", response, "granted")

        query: Message = {key: request[key] for key in ("name", "slots") if key in request}
        self._measure("get", "Get", query, "holders" if "slots" in query else "held")
        self._call("LockService/Release", {"lockId": response["granted"]["lockId"]})

    def _acquire(self, operation: str, request: Message, attempt: int) -> Message:
        retry_fields = {"requestId": base64.b64encode(os.urandom(16)).decode(), "attempt": attempt}
        response = self._measure(operation, "Acquire", request | retry_fields, "granted")
        return {"lockId": response["granted"]["lockId"]}

    def _measure(self, operation: str, method: str, request: Message, outcome: str) -> Message:
        pids = (self._servers.redis_pids[0], self._servers.proxy_pid)
        before = [own_cpu_seconds(pid) for pid in pids]
        response = self._call(f"LockService/{method}", request)
        self.costs[operation].append(
            Cost(*((own_cpu_seconds(pid) - old) * 1e6 for pid, old in zip(pids, before, strict=True)))
        )

        _require_outcome(method, response, outcome)
        return response

    def _call(self, method: str, request: Message) -> Message:
        headers = {"content-type": "application/json"}
        self._connection.request("POST", f"/redlock.v1.{method}", json.dumps(request).encode(), headers)
        response = self._connection.getresponse()
        message: Message = json.load(response)
        if response.status != http.HTTPStatus.OK:
            raise BenchmarkError(f"{method} failed: {message.get('message')}")
        return message


def _require_outcome(method: str, response: Message, outcome: str) -> None:
    if outcome not in response and response.get("outcome") != outcome:
        raise BenchmarkError(f"{method} did not return `{outcome}`, but the fields {', '.join(response)}")


@contextlib.contextmanager
def _start_deployment(lock_type: str, size: int) -> Iterator[Deployment]:
    with start_servers(find_proxy(), "--nodes-timeout", "10s", distances=(0,)) as servers:
        connection = http.client.HTTPConnection(servers.proxy.removeprefix("http://"), timeout=START_TIMEOUT)
        with contextlib.closing(connection):
            deployment = Deployment(servers, connection, lock_type, size)
            deployment.fill()
            yield deployment


def _summarize(lock_type: str, operation: str, many: list[Cost], few: list[Cost]) -> Result:
    def total(costs: list[Cost]) -> float:
        return statistics.median(map(sum, costs))

    ratios = [total(many[window::WINDOWS]) / total(few[window::WINDOWS]) for window in range(WINDOWS)]
    return Result(
        name=f"costs-{lock_type}",
        title=f"{lock_type}, {operation}",
        unit="µs",
        value=total(many),
        baseline=total(few),
        ratio=statistics.median(ratios),
        range=(min(ratios), max(ratios)),
        required=MAX_FLAT_RATIO,
        goal=MAX_FLAT_RATIO,
        better="lower",
    )


def run_cost_rows(names: list[str]) -> list[Result]:
    """Measures the rows and prints their table."""
    print(f"| Operation | Beside {FEW:,}, µs (Redis) | Beside {MANY:,}, µs (Redis) | Ratio | Grows |")
    print("| --- | ---: | ---: | ---: | --- |", flush=True)
    results = []
    for name in names:
        lock_type = name.removeprefix("costs-")
        with _start_deployment(lock_type, MANY) as many, _start_deployment(lock_type, FEW) as few:
            time.sleep(METADATA_DELAY)
            for _ in range(WINDOWS * CALLS_PER_WINDOW):
                few.run_operations()
                many.run_operations()
            # A large response slows the next call, so `Get` does not alternate with the other operations.
            for _ in range(WINDOWS * CALLS_PER_WINDOW):
                few.run_get()
                many.run_get()

        for operation in few.costs:
            row = _summarize(lock_type, operation, many.costs[operation], few.costs[operation])
            in_redis = [statistics.median(cost.redis for cost in side.costs[operation]) for side in (few, many)]
            costs = f"{row.baseline:,.0f} ({in_redis[0]:,.0f}) | {row.value:,.0f} ({in_redis[1]:,.0f})"
            print(f"| {row.title} | {costs} | {row.ratio:.1f} | {'yes' if row.ratio > row.goal else ''} |", flush=True)
            results.append(row)
    return results
