"""Encodes waiting Acquire requests as bytes, so that one process can imitate thousands of clients."""

import json
import socket
import ssl
import struct
from contextlib import suppress

_SERVICE = "/redlock.v1.LockService"
_DATA = 0
_HEADERS = 1
_SETTINGS = 4
_PING = 6
_END_STREAM = 1
_ACK = 1
_END_HEADERS = 4
_WAIT_SECONDS = 900


def json_request(name: str) -> bytes:
    """Returns an HTTP/1.1 request that waits for a lock."""
    body = json.dumps({"name": name, "wait": f"{_WAIT_SECONDS}s"})
    headers = f"host: localhost\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n"
    return f"POST {_SERVICE}/Acquire HTTP/1.1\r\n{headers}\r\n{body}".encode()


def grpc_requests(names: list[str]) -> bytes:
    """Returns the start of an HTTP/2 connection, with one waiting call for each name."""
    calls = [_call(2 * index + 1, "Acquire", [_acquire(name)], _END_STREAM) for index, name in enumerate(names)]
    return _preface() + b"".join(calls)


def session_request(name: str) -> bytes:
    """Returns the start of an HTTP/2 connection, with a session that waits for a lock."""
    opening = _field(1, 1) + _field(2, b"")
    acquire = _field(1, 2) + _field(3, _field(1, _acquire(name)))
    return _preface() + _call(1, "Session", [opening, acquire], 0)


def answer_pings(connections: list[socket.socket]) -> None:
    """Answers the keep-alive pings on non-blocking connections, and discards all other input."""
    ping_header = _frame(_PING, 0, 0, bytes(8))[:-8]
    for connection in connections:
        received = b""
        with suppress(BlockingIOError, ssl.SSLWantReadError):
            while chunk := connection.recv(4096):
                received += chunk

        _, _, payload = received.partition(ping_header)
        if payload:
            connection.sendall(_frame(_PING, _ACK, 0, payload[:8]))


def _acquire(name: str) -> bytes:
    return _field(1, name.encode()) + _field(3, _field(1, _WAIT_SECONDS))


def _field(number: int, value: bytes | int) -> bytes:
    """Encodes a protobuf field."""
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 2) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    if value < 128:
        return bytes([value])
    return bytes([value & 127 | 128]) + _varint(value >> 7)


def _preface() -> bytes:
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0, b"") + _frame(_SETTINGS, _ACK, 0, b"")


def _call(stream: int, method: str, messages: list[bytes], flags: int) -> bytes:
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":authority": "localhost",
        ":path": f"{_SERVICE}/{method}",
        "content-type": "application/grpc",
    }
    literals = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items())
    body = b"".join(struct.pack(">BI", 0, len(message)) + message for message in messages)
    return _frame(_HEADERS, _END_HEADERS, stream, literals.encode()) + _frame(_DATA, flags, stream, body)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload
