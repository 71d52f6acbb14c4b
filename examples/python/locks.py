"""Holds a redlockd lock with a generated gRPC stub. Copy this file into your application.

    with Locks(["http://127.0.0.1:50051"]) as locks, locks.hold("orders/42", wait=30) as lease:
        for order in orders:
            lease.check()
            store(order, lease.fencing_token)

All times are in seconds. README.md shows how to generate the two `lock_pb2` modules.
"""

import os
import socket
import threading
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Self

import grpc

import lock_pb2 as pb
from lock_pb2_grpc import LockServiceStub

CALL_TIMEOUT = 2.0  # beyond the call's own wait
MAX_WAIT = 10.0  # of one request, so that a load balancer does not end it
OUTAGE_TIMEOUT = 10.0  # how long an acquire retries errors after its wait has ended
RETRY_INTERVAL = 0.1
FOREVER = 315_360_000.0  # the `further_wait` that means no time limit

# A retry cannot fix these errors.
PERMANENT = {grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED}

CHANNEL_OPTIONS = [
    # Reconnect soon after a proxy's restart. The default backoff grows to two minutes.
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Close the connection to a proxy that hangs or has lost power.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_http_proxy", 0),
]


class Held(Exception):
    """Another caller still held the lock when the wait ended."""


class Lost(Exception):
    """The lease has ended or is about to, so another caller may get the lock."""


class Lease:
    def __init__(self, granted: pb.Granted, sent: float, ttl: float) -> None:
        self.fencing_token = granted.fencing_token  # send it with every read and write
        self.lost = threading.Event()  # set when the work must stop
        self.lock_id = granted.lock_id  # a secret
        self.expiry = _expiry(granted, sent)
        self.ttl = ttl

    def time_left(self) -> float:
        """Returns the time until the work must stop, which is a fifth of the TTL before the expiry."""
        return self.expiry - self.ttl / 5 - time.monotonic()

    def check(self) -> None:
        """Raises `Lost` if the work must stop. Call it before each step."""
        if self.lost.is_set() or self.time_left() <= 0:
            self.lost.set()
            raise Lost("the lease is lost")


class Locks:
    """A client with one channel per proxy. Threads can share it, but a forked process needs its own."""

    def __init__(self, proxies: Sequence[str], ca_file: str | None = None, token: str | None = None) -> None:
        """Takes each proxy as `http://HOST:PORT`, or as `https://HOST:PORT` for TLS."""
        self._channels = [_open_channel(url, ca_file) for url in proxies]
        self._stubs = [LockServiceStub(channel) for channel in self._channels]
        self._metadata = [("authorization", f"Bearer {token}")] if token else []
        self._current = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for channel in self._channels:
            channel.close()

    @contextmanager
    def hold(self, name: str, ttl: float = 10, wait: float = 0) -> Generator[Lease]:
        """Holds a lock during a `with` block. Raises `Held`, `Lost` or `grpc.RpcError`."""
        lease = self._acquire(name, ttl, wait)
        done = threading.Event()
        try:
            threading.Thread(target=self._renew, args=(lease, done), daemon=True).start()
            lease.check()
            yield lease
            lease.check()
        finally:
            done.set()
            was_held = self._release(lease)
        if not was_held:
            raise Lost("the lease had ended before its release")

    def _acquire(self, name: str, ttl: float, wait: float) -> Lease:
        # With the same request ID and a higher attempt number, a retry at any proxy takes over a
        # grant whose response was lost.
        owner = f"{socket.gethostname()}:{os.getpid()}"
        request = pb.AcquireRequest(name=name, ttl=timedelta(seconds=ttl), owner=owner, request_id=os.urandom(16))
        try:
            return self._wait_for_grant(request, ttl, wait)
        except Held:
            raise
        except BaseException:  # including KeyboardInterrupt
            self._abandon(request, ttl)
            raise

    def _wait_for_grant(self, request: pb.AcquireRequest, ttl: float, wait: float) -> Lease:
        started = time.monotonic()
        give_up = started + wait + OUTAGE_TIMEOUT
        while True:
            # Split a long wait. `waited` and `further_wait` keep the caller's place in the queue.
            sent = time.monotonic()
            left = min(max(0, started + wait - sent), FOREVER + MAX_WAIT)
            this_wait = min(left, MAX_WAIT)
            request.attempt += 1
            request.wait.FromTimedelta(timedelta(seconds=this_wait))
            request.further_wait.FromTimedelta(timedelta(seconds=left - this_wait))
            if request.attempt > 1:
                request.waited.FromTimedelta(timedelta(seconds=sent - started))

            try:
                response = self._call("Acquire", request, this_wait + CALL_TIMEOUT)
            except grpc.RpcError as error:
                if error.code() in PERMANENT or time.monotonic() > give_up:
                    raise
                time.sleep(RETRY_INTERVAL)
                continue

            if response.HasField("granted"):
                return Lease(response.granted, sent, ttl)
            # If a service mesh has resent this attempt, its first copy can be the holder.
            is_own_copy = response.contended.held_by_same_request and sent < give_up
            if left <= MAX_WAIT and not is_own_copy:
                raise Held(f"{request.name} is held by {response.contended.owner or 'another caller'}")

    def _abandon(self, request: pb.AcquireRequest, ttl: float) -> None:
        """Leaves the wait queue, and releases a grant that never arrived. If that fails, the grant expires."""
        request.abandon = True
        request.ClearField("wait")
        request.ClearField("further_wait")
        for _ in self._stubs:
            request.attempt += 1
            sent = time.monotonic()
            with suppress(grpc.RpcError):
                response = self._call("Acquire", request, CALL_TIMEOUT)
                if response.HasField("granted"):
                    self._release(Lease(response.granted, sent, ttl))
                return

    def _renew(self, lease: Lease, done: threading.Event) -> None:
        """Renews a lease until `done` is set, or until the lease is lost."""
        request = pb.RenewRequest(lock_id=lease.lock_id, ttl=timedelta(seconds=lease.ttl))
        pause = lease.time_left() / 3
        try:
            while not done.wait(pause) and not lease.lost.is_set() and (left := lease.time_left()) > 0:
                sent = time.monotonic()
                try:
                    # If this proxy hangs, half of the time remains for the next one.
                    response = self._call("Renew", request, min(CALL_TIMEOUT, left / 2))
                except grpc.RpcError:
                    pause = min(RETRY_INTERVAL, lease.time_left())  # a failure does not shorten the lease
                    continue
                if not response.HasField("renewed"):
                    return
                lease.expiry = max(lease.expiry, _expiry(response.renewed, sent))
                pause = lease.time_left() / 3
        finally:
            lease.lost.set()

    def _release(self, lease: Lease) -> bool:
        """Retries a release until the lease expires. Returns false if the lease had already ended."""
        is_retry = False
        while True:
            with suppress(grpc.RpcError):
                response = self._call("Release", pb.ReleaseRequest(lock_id=lease.lock_id), CALL_TIMEOUT)
                # A failed call may have released the lock, so a retry can get NOT_HELD.
                return is_retry or response.outcome == pb.RELEASE_OUTCOME_RELEASED
            if time.monotonic() > lease.expiry:
                return True
            is_retry = True
            time.sleep(RETRY_INTERVAL)

    def _call(self, method: str, request: object, timeout: float) -> Any:
        """Calls the current proxy. After a failure, the next proxy becomes the current one."""
        index = self._current
        try:
            return getattr(self._stubs[index], method)(request, timeout=timeout, metadata=self._metadata)
        except grpc.RpcError:
            self._current = (index + 1) % len(self._stubs)
            raise


def _expiry(response: pb.Granted | pb.Renewed, sent: float) -> float:
    """Returns a lease's end. It counts from before the request, because a response can be delayed."""
    return sent + (response.served_for.ToTimedelta() + response.validity.ToTimedelta()).total_seconds()


def _open_channel(url: str, ca_file: str | None) -> grpc.Channel:
    match url.split("://"):
        case ["http", address]:
            return grpc.insecure_channel(address, CHANNEL_OPTIONS)
        case ["https", address]:
            roots = Path(ca_file).read_bytes() if ca_file else None
            return grpc.secure_channel(address, grpc.ssl_channel_credentials(roots), CHANNEL_OPTIONS)
    raise ValueError(f"the proxy address {url!r} must start with http:// or https://")
