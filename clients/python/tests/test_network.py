"""Slow name servers, and requests that the client gives up."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import subprocess
import sys
import threading
import unittest
from typing import Any, Callable
from unittest.mock import patch

from mock_case import UNAVAILABLE, MockTestCase, override
from mock_proxy import Mock, until

import redlockd.aio
from redlockd import clock, manager, proxy
from redlockd.config import Address
from redlockd.connection import Connection
from redlockd.coroutines import run_blocking
from redlockd.messages import ACQUIRE, RELEASE, RENEW, RENEW_BATCH, REVOKE
from redlockd.resolver import Resolver


def answer(*ports: int) -> list[Any]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in ports]


def port_of(server: Mock) -> int:
    return int(server.url.rpartition(":")[2])


def fail(host: str) -> list[Any]:
    raise socket.gaierror("no such name")


def has_lookups() -> bool:
    return any(thread.name == "redlockd-dns" for thread in threading.enumerate())


class Lookups(MockTestCase):  # type: ignore[misc]
    def setUp(self) -> None:
        super().setUp()
        self.look_up: Callable[[str], list[Any]] = fail
        self.hanging: list[str] = []
        self.may_continue = threading.Event()
        self.enter(patch.object(socket, "getaddrinfo", lambda host, port, type: self.look_up(host)))
        self.addCleanup(until, "the lookups to end", lambda: not has_lookups())
        self.addCleanup(self.may_continue.set)

    def hang(self, host: str) -> list[Any]:
        self.hanging.append(host)
        self.may_continue.wait()
        return answer(1)

    def test_every_address_of_a_host_is_tried(self) -> None:
        server, refusing = self.start(), self.enter(socket.socket())
        refusing.bind(("127.0.0.1", 0))
        self.look_up = lambda host: answer(refusing.getsockname()[1], port_of(server))
        with redlockd.Client("proxy.invalid") as client, client.lock("a", ttl=300):
            pass

    def test_failover_uses_an_answer_from_before_the_dns_outage(self) -> None:
        for outage in (fail, self.hang):
            first, second = self.start(override(release=UNAVAILABLE)), self.start()
            answers = {"first.invalid": answer(port_of(first)), "second.invalid": answer(port_of(second))}
            self.look_up = answers.__getitem__
            with redlockd.Client(list(answers)) as client, client.lock("a", ttl=300):
                until("the first lookups", lambda: not has_lookups())
                self.look_up = outage
            self.assertEqual(len(second.messages("Release")), 1)

    def test_error_names_dns(self) -> None:
        self.enter(patch.object(manager, "RETRY_TIMEOUT", 0))
        client = self.enter(redlockd.Client("proxy.invalid"))
        self.assertRaisesRegex(
            redlockd.Unavailable, "proxy.invalid: the DNS lookup failed: no such", client.leader, "a"
        )

        self.look_up = self.hang
        self.set_call_timeout(0.1)
        self.assertRaisesRegex(redlockd.Unavailable, "proxy.invalid: the DNS lookup timed out", client.leader, "a")

    def test_slow_lookup_neither_delays_nor_replaces_a_later_answer(self) -> None:
        resolver = Resolver(Address("", "proxy.invalid"))
        self.look_up = self.hang
        resolver.prefetch()
        until("the slow lookup", lambda: self.hanging)

        self.look_up = lambda host: answer(2)
        expected = [(socket.AF_INET, ("127.0.0.1", 2))]
        self.assertEqual(run_blocking(resolver.resolve(clock.now() + 20)), expected)

        self.look_up = fail
        self.may_continue.set()
        until("the slow answer", lambda: not has_lookups())
        self.assertEqual(run_blocking(resolver.resolve(clock.now() + 20)), expected)

    def test_last_answer_is_used_if_no_thread_can_start(self) -> None:
        resolver = Resolver(Address("", "proxy.invalid"))
        with patch.object(threading.Thread, "start", side_effect=RuntimeError):
            for port in (2, 3):
                self.look_up = lambda host, port=port: answer(port)  # type: ignore[misc]
                self.assertEqual(run_blocking(resolver.resolve(clock.now() + 20)), [(socket.AF_INET, ("127.0.0.1", 2))])

    def test_exit_does_not_wait_for_a_lookup(self) -> None:
        program = """
import socket, sys, threading, redlockd
socket.getaddrinfo = lambda *arguments, **options: threading.Event().wait()
redlockd.Client([sys.argv[1], "standby.invalid"]).lock("a", ttl=300).acquire()
"""
        server = self.start()
        subprocess.run([sys.executable, "-c", program, server.url], check=True, timeout=60)
        self.assertEqual(len(server.messages("Release")), 1)


@unittest.skipIf(sys.platform == "win32", "struct linger has another layout")
class RequestsThatAreGivenUp(MockTestCase):  # type: ignore[misc]
    """Loopback delivers everything at once, so these tests read the option that causes a reset."""

    def setUp(self) -> None:
        def close(connection: Connection, close: Callable[[Connection], None] = Connection.close) -> None:
            linger = connection._socket.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8)
            is_enabled, timeout = struct.unpack("ii", linger)
            self.resets.append(bool(is_enabled) and timeout == 0)
            close(connection)

        super().setUp()
        self.resets: list[bool] = []
        self.enter(patch.object(Connection, "close", close))

    def test_timeout_resets_the_connection_except_for_a_release(self) -> None:
        engine = self.client(self.start(lambda call, message: None))._ensure_engine()
        for method in (ACQUIRE, RENEW, RENEW_BATCH, REVOKE, RELEASE):
            self.resets.clear()
            while not self.resets:  # On a busy host, the connection attempt itself can time out.
                with self.assertRaisesRegex(redlockd.Unavailable, "timed out"):
                    engine.run(engine.manager.proxies[0].call(method, {}, 0.1))
            self.assertEqual(self.resets, [method != RELEASE], method)

    def test_cancellation_resets_the_connection(self) -> None:
        async def main() -> None:
            async with redlockd.aio.Client(server.url) as client:
                call = asyncio.ensure_future(client.force_release("a"))
                await asyncio.to_thread(until, "the request", lambda: server.calls)
                call.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await call

        server = self.start(lambda call, message: None)
        asyncio.run(main())
        self.assertEqual(until("the close", lambda: self.resets), [True])

    def test_answered_request_causes_no_reset(self) -> None:
        self.enter(patch.object(proxy, "_MAX_IDLE_CONNECTIONS", 0))
        client = self.client(self.start(override(revoke=UNAVAILABLE)))
        self.assertRaises(redlockd.Unavailable, client.force_release, "a")
        self.assertEqual(self.resets, [False])
