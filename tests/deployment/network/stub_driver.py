"""Runs the conformance commands `lock` and `release` on the gRPC channel of docs/api.md, by that page's rules."""

import importlib
import json
import os
import sys
import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import grpc

from harness import code_block

#: The deadline of a call beyond its wait, the longest wait of one request, and the pause before a retry.
DEADLINE, MAX_WAIT, PAUSE = 2.0, 10.0, 0.1

messages = importlib.import_module("lock_pb2")
services = importlib.import_module("lock_pb2_grpc")


def connect(example: str) -> Any:
    variables: dict[str, Any] = {}
    exec(example, variables)
    return services.LockServiceStub(variables["channel"])


class Lock(threading.Thread):
    """Acquires a lock, renews it until `is_done`, and releases it."""

    def __init__(self, stub: Any, command: dict[str, Any]) -> None:
        super().__init__(daemon=True)
        self._stub = stub
        self._command = command
        self._ttl = timedelta(milliseconds=command["ttl"])
        self.is_done = threading.Event()

    def run(self) -> None:
        sent, response = self._acquire()
        if not response.HasField("granted"):
            self._emit("contended")
            return
        self._emit("held")

        grant = response.granted
        expiry = sent + (grant.served_for.ToTimedelta() + grant.validity.ToTimedelta()).total_seconds()
        self._emit(self._release(grant.lock_id) if self._renew_until_done(grant.lock_id, expiry) else "lost")

    def _acquire(self) -> tuple[float, Any]:
        """Returns the final response, and the time at which its request was sent."""
        end_of_wait = time.monotonic() + self._command["wait"] / 1000
        request = messages.AcquireRequest(name=self._command["name"], ttl=self._ttl, request_id=os.urandom(16))

        while True:
            sent = time.monotonic()
            wait = min(MAX_WAIT, max(0, end_of_wait - sent))
            request.wait.FromTimedelta(timedelta(seconds=wait))
            request.attempt += 1
            with suppress(grpc.RpcError):
                response = self._stub.Acquire(request, timeout=wait + DEADLINE)
                if response.HasField("granted") or not wait:
                    return sent, response
            time.sleep(PAUSE)

    def _renew_until_done(self, lock_id: str, expiry: float) -> bool:
        """Returns whether the lease was valid throughout."""
        interval = self._ttl.total_seconds() / 3
        pause = interval

        while not self.is_done.wait(pause):
            sent = time.monotonic()
            try:
                response = self._stub.Renew(messages.RenewRequest(lock_id=lock_id, ttl=self._ttl), timeout=DEADLINE)
            except grpc.RpcError:
                pause = PAUSE
                continue

            if not response.HasField("renewed") or time.monotonic() > expiry:
                return False
            expiry = sent + response.renewed.validity.ToTimedelta().total_seconds()
            pause = interval
        return time.monotonic() < expiry

    def _release(self, lock_id: str) -> str:
        has_failed = False
        while True:
            with suppress(grpc.RpcError):
                outcome = self._stub.Release(messages.ReleaseRequest(lock_id=lock_id), timeout=DEADLINE).outcome
                # A failed call may have released the lock.
                return "released" if has_failed or outcome == messages.RELEASE_OUTCOME_RELEASED else "not_held"
            has_failed = True
            time.sleep(PAUSE)

    def _emit(self, event: str) -> None:
        os.write(sys.stdout.fileno(), json.dumps({"id": self._command["id"], "is": event}).encode() + b"\n")


def require_accepted_pings(stub: Any) -> None:
    """Exits if a silent stream ends. By default, many gRPC servers close a connection after its third idle ping."""
    try:
        next(stub.Watch(messages.WatchRequest(name="unused"), wait_for_ready=True))
    except grpc.RpcError as error:
        print(f"the idle channel has failed: {error}", file=sys.stderr, flush=True)
        os._exit(1)


def main() -> None:
    example = code_block("docs/api.md", "python", "round_robin")
    stub = connect(example)
    # No fault affects the second proxy.
    idle_stub = connect(example.replace("10.0.0.1:50051,", ""))
    threading.Thread(target=require_accepted_pings, args=[idle_stub], daemon=True).start()

    locks: dict[int, Lock] = {}
    for command in map(json.loads, sys.stdin):
        if command["do"] == "lock":
            locks[command["id"]] = Lock(stub, command)
            locks[command["id"]].start()
        else:
            locks.pop(command["id"]).is_done.set()


if __name__ == "__main__":
    main()
