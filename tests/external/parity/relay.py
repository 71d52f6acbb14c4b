"""A TCP relay that adds network distance."""

import socket
import time
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from .sandbox import start_thread

Address = tuple[str, int]


class Relay:
    """A relay that runs until its process exits. It delays data without limiting throughput."""

    def __init__(self, address: Address, target: Address, round_trip: float) -> None:
        self._listener = socket.create_server(address)
        self._target = target
        self._round_trip = round_trip
        start_thread(self._accept)

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            start_thread(partial(self._serve, client))

    def _serve(self, client: socket.socket) -> None:
        # The TCP handshake also takes a round trip.
        time.sleep(self._round_trip)
        with suppress(OSError), client, socket.create_connection(self._target) as server:
            replies = start_thread(partial(self._forward, server, client))
            self._forward(client, server)
            replies.result()

    def _forward(self, source: socket.socket, destination: socket.socket) -> None:
        in_flight: SimpleQueue[tuple[float, bytes] | None] = SimpleQueue()
        start_thread(partial(self._receive, source, in_flight))

        with suppress(OSError):
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for due, data in iter(in_flight.get, None):
                time.sleep(max(0, due - time.monotonic()))
                destination.sendall(data)
            destination.shutdown(socket.SHUT_WR)

    def _receive(self, source: socket.socket, in_flight: SimpleQueue[tuple[float, bytes] | None]) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                in_flight.put((time.monotonic() + self._round_trip / 2, data))
        in_flight.put(None)
