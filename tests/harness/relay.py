"""A TCP connection path that a check can slow down, cut, or make lose a response."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from .sandbox import LOCALHOST, Sandbox, start_thread


class Relay:
    """Forwards its `port` to another port of this host."""

    def __init__(self, sandbox: Sandbox, target_port: int, loses: Callable[[bytes], bool] = lambda _: False) -> None:
        """Starts listening. If `loses` accepts a chunk from the server, its connection closes instead."""
        #: The seconds by which each chunk from the server is delayed.
        self.delay = 0.0
        self._target_port = target_port
        self._loses = loses
        self._is_cut = False

        self._listener = sandbox.enter_context(socket.create_server((LOCALHOST, sandbox.reserve_port())))
        self.port = int(self._listener.getsockname()[1])
        sandbox.callback(self.cut)
        start_thread(self._accept)

    def cut(self) -> None:
        """Refuses new connections, and closes each open one when it next carries data."""
        self._is_cut = True
        _shut_down(self._listener)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                start_thread(partial(self._serve, client))

    def _serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection((LOCALHOST, self._target_port)) as server:
            requests = start_thread(lambda: self._forward(client, server, is_response=False))
            self._forward(server, client, is_response=True)
            requests.result()

    def _forward(self, source: socket.socket, destination: socket.socket, is_response: bool) -> None:
        with suppress(OSError):
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (chunk := source.recv(1 << 16)) and not self._is_cut:
                if is_response:
                    if self._loses(chunk):
                        break
                    time.sleep(self.delay)
                destination.sendall(chunk)

        _shut_down(source)
        _shut_down(destination)


def _shut_down(connection: socket.socket) -> None:
    """Wakes the threads that are blocked on a socket, which closing it would not."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
