"""A DNS server for the hosts of a `Network`."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress

from .network import Host, Network
from .sandbox import start_thread

_HEADER_LENGTH = 12
_TYPE_A = b"\x00\x01"
#: The flags of an authoritative response to a recursive query, and the addition for an unknown name.
_RESPONSE, _UNKNOWN_NAME = 0x8580, 3
#: The start of an A record for the name in the question: class IN, a TTL of 30 s and four bytes of data.
_RECORD = b"\xc0\x0c" + _TYPE_A + struct.pack(">HIH", 1, 30, 4)


def start_name_server(network: Network, name: str) -> Host:
    """Adds a host that resolves each `Host.hostname`. The other hosts ask it after the earlier servers."""
    host = network.add_host(name)
    listener = host.enter_context(host.start_thread(lambda: socket.socket(type=socket.SOCK_DGRAM)).result())
    listener.bind((host.address, 53))
    # Closing the socket does not interrupt a blocked receive.
    listener.settimeout(1)

    def serve() -> None:
        while listener.fileno() != -1:
            with suppress(OSError):
                query, client = listener.recvfrom(512)
                listener.sendto(_respond(network, query), client)

    start_thread(serve)
    with network.resolver_config.open("a") as config:
        config.write(f"nameserver {host.address}\n")
    return host


def _respond(network: Network, query: bytes) -> bytes:
    name, _, rest = query[_HEADER_LENGTH:].partition(b"\0")
    type_and_class = rest[:4]

    hosts = [host for host in network.hosts if _encode(host.hostname) == name.lower()]
    records = [_RECORD + socket.inet_aton(host.address) for host in hosts if type_and_class.startswith(_TYPE_A)]
    flags = _RESPONSE if hosts else _RESPONSE | _UNKNOWN_NAME

    header = query[:2] + struct.pack(">5H", flags, 1, len(records), 0, 0)
    return b"".join([header, name, b"\0", type_and_class, *records])


def _encode(hostname: str) -> bytes:
    return b"".join(bytes([len(label)]) + label for label in hostname.encode().split(b"."))
