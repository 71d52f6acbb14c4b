"""A minimal RESP2 codec, which unlike a client library keeps each reply's type."""

import socket
from dataclasses import dataclass

from harness import LOCALHOST


@dataclass
class Status:
    text: bytes


@dataclass
class Error:
    text: bytes


Reply = Status | Error | bytes | int | list["Reply"] | None
Command = list[bytes]


def encode(reply: Reply | Command) -> bytes:
    match reply:
        case None:
            return b"$-1\r\n"
        case Status(text):
            return b"+%s\r\n" % text
        case Error(text):
            return b"-%s\r\n" % text
        case int():
            return b":%d\r\n" % reply
        case bytes():
            return b"$%d\r\n%s\r\n" % (len(reply), reply)
        case _:
            return b"*%d\r\n" % len(reply) + b"".join(map(encode, reply))


class Upstream:
    """A blocking connection to a real server."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.socket = socket.create_connection((LOCALHOST, port))
        self._stream = self.socket.makefile("rb")

    def close(self) -> None:
        self._stream.close()
        self.socket.close()

    def call(self, command: Command) -> Reply:
        self.socket.sendall(encode(command))
        return self._read()

    def _read(self) -> Reply:
        line = self._stream.readline()
        value = line[1:-2]
        match line[:1]:
            case b"+":
                return Status(value)
            case b"-":
                return Error(value)
            case b":":
                return int(value)
            case b"$" | b"*" if value == b"-1":
                return None
            case b"$":
                return self._stream.read(int(value) + 2)[:-2]
            case b"*":
                return [self._read() for _ in range(int(value))]
        raise ConnectionError("the server has closed the connection")
