"""Looks up a proxy's host on helper threads, because `getaddrinfo` has no timeout."""

from __future__ import annotations

import ipaddress
import math
import socket
import threading
from typing import Any

from . import clock
from .config import Address
from .coroutines import poll_until
from .interrupts import reraise_interrupt

#: An address family and a socket address.
Endpoint = tuple[int, Any]

# Seconds to wait for DNS before using the last answer.
_REFRESH_TIMEOUT = 0.1

# Limit on the concurrent lookups of one host. With only one, a lost packet would delay every
# connection. Without a limit, they could fill gevent's thread pool.
_MAX_LOOKUPS = 3


class Resolver:
    """Resolves one address. Remembers the last DNS answer, so that leases survive DNS outages."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._endpoints = _parse_literal(address)
        self._needs_dns = not self._endpoints
        #: The start time of the lookup that returned `_endpoints`.
        self._answer_time = -math.inf
        self._last_error = ""
        self._lookups: list[threading.Thread] = []

    def prefetch(self) -> None:
        """Starts a lookup, so that a failover during a later DNS outage finds an answer."""
        if self._needs_dns:
            self._start_lookup()

    async def resolve(self, deadline: float) -> list[Endpoint]:
        """Returns at least one endpoint. Raises `OSError` if no lookup has succeeded by `deadline`."""
        if not self._needs_dns:
            return list(self._endpoints)

        started, previous = clock.now(), self._endpoints
        if previous:
            deadline = min(started + _REFRESH_TIMEOUT, (started + deadline) / 2)

        has_ended = True
        if lookup := self._start_lookup():
            has_ended = await poll_until(lambda: self._endpoints is not previous or not lookup.is_alive(), deadline)
        elif not previous:
            self._look_up()

        if not self._endpoints:
            raise OSError(f"the DNS lookup failed: {self._last_error}" if has_ended else "the DNS lookup timed out")
        return list(self._endpoints)

    def _start_lookup(self) -> threading.Thread | None:
        """Returns the thread of the newest lookup, or `None` if no thread can be started."""
        running = [lookup for lookup in self._lookups if lookup.is_alive()]
        if len(running) >= _MAX_LOOKUPS:
            return running[-1]

        lookup = threading.Thread(target=self._look_up, name="redlockd-dns", daemon=True)
        try:
            lookup.start()
        except RuntimeError as error:  # The interpreter is shutting down.
            reraise_interrupt(error)
            return None
        self._lookups = [*running, lookup]
        return lookup

    def _look_up(self) -> None:
        started = clock.now()
        try:
            found = socket.getaddrinfo(self._address.host, self._address.port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            reraise_interrupt(error)
            self._last_error = str(error)
            return

        # A slow lookup must not replace the answer of a later one.
        if started >= self._answer_time:
            self._answer_time = started
            self._endpoints = [(entry[0], entry[4]) for entry in found]


def _parse_literal(address: Address) -> list[Endpoint]:
    """Returns the endpoint of a Unix socket or an IP address, or nothing if a lookup is needed."""
    if address.socket:
        return [(socket.AF_UNIX, address.socket)]
    if "%" in address.host:
        return []
    try:
        version = ipaddress.ip_address(address.host).version
    except ValueError as error:
        reraise_interrupt(error)
        return []
    return [(socket.AF_INET if version == 4 else socket.AF_INET6, (address.host, address.port))]
