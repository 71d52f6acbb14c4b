"""Resolves a proxy's address and opens non-blocking sockets to it."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import threading
from typing import Any

from . import clock
from .config import Address
from .coroutines import Wait, poll_until
from .interrupts import reraise_interrupt

#: An address family and a socket address.
Endpoint = tuple[int, Any]

# Seconds to wait for one IP address of a host before also trying the next.
_HAPPY_EYEBALLS_DELAY = 0.25

# Seconds to wait for DNS before using the previous result.
_DNS_REFRESH_TIMEOUT = 0.1


class Dialer:
    """Connects to one address. Remembers the last DNS result, so leases survive DNS outages."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._endpoints: list[Endpoint] = []
        self._lookup_error = "the DNS lookup timed out"
        #: The thread of the latest DNS lookup.
        self._lookup: threading.Thread | None = None
        if address.socket:
            self._endpoints = [(socket.AF_UNIX, address.socket)]
        elif "%" not in address.host:
            try:
                family = socket.AF_INET if ipaddress.ip_address(address.host).version == 4 else socket.AF_INET6
                self._endpoints = [(family, (address.host, address.port))]
            except ValueError as error:  # The host is a name.
                reraise_interrupt(error)
        self._needs_dns = not self._endpoints

    async def connect(self, deadline: float) -> socket.socket:
        """Returns a socket to the first of the host's addresses that accepts. Raises `OSError`."""
        if self._needs_dns:
            await self._resolve(deadline)
        untried = list(self._endpoints)
        pending: list[socket.socket] = []
        failure = OSError(self._lookup_error)
        try:
            while untried or pending:
                try:
                    if untried:
                        pending.append(_start_connecting(untried.pop(0)))
                    until = min(deadline, clock.now() + _HAPPY_EYEBALLS_DELAY) if untried else deadline
                    for ready in await Wait(until, tuple(pending), is_write=True):
                        code = ready.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                        pending.remove(ready)
                        if not code:
                            return ready
                        ready.close()
                        raise OSError(code, f"Connect call failed: {os.strerror(code)}")
                except OSError as error:
                    reraise_interrupt(error)
                    failure = error
                if clock.now() >= deadline:
                    raise ConnectionError("the connection attempt timed out")
            raise failure
        finally:
            for unused in pending:
                unused.close()

    async def _resolve(self, deadline: float) -> None:
        """Refreshes the endpoints on a helper thread, because `getaddrinfo` has no timeout."""
        lookup = self._lookup
        if lookup is None or not lookup.is_alive():
            lookup = threading.Thread(target=self._look_up, name="redlockd-dns", daemon=True)
            try:
                lookup.start()
            except RuntimeError as error:  # The interpreter is shutting down.
                reraise_interrupt(error)
                self._look_up()
            self._lookup = lookup
        if self._endpoints:
            deadline = min(clock.now() + _DNS_REFRESH_TIMEOUT, (clock.now() + deadline) / 2)
        await poll_until(lambda: not lookup.is_alive(), deadline)

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(self._address.host, self._address.port, type=socket.SOCK_STREAM)
            self._endpoints = [(entry[0], entry[4]) for entry in found]
        except (OSError, UnicodeError) as error:
            reraise_interrupt(error)
            self._lookup_error = str(error)


def _start_connecting(endpoint: Endpoint) -> socket.socket:
    family, address = endpoint
    opened = socket.socket(family, socket.SOCK_STREAM)
    try:
        opened.setblocking(False)
        if family in (socket.AF_INET, socket.AF_INET6):
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        code = opened.connect_ex(address)
        if code not in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
            raise OSError(code, f"Connect call failed: {os.strerror(code)}")
    except BaseException:
        opened.close()
        raise
    return opened
