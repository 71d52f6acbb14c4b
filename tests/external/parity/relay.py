"""A TCP relay that adds network distance: `relay.py HOST PORT TARGET_PORT ROUND_TRIP_SECONDS`.

It has its own process, so that the threads of the jobs cannot add to the delay.
"""

import asyncio
import sys
import time
from asyncio import StreamReader, StreamWriter
from contextlib import closing, suppress
from dataclasses import dataclass

#: Chunks with their times of delivery. `None` marks the end of the stream.
InFlight = asyncio.Queue[tuple[float, bytes] | None]


@dataclass(frozen=True)
class Relay:
    host: str
    port: int
    target_port: int
    round_trip: float

    async def run(self) -> None:
        listener = await asyncio.start_server(self._serve, self.host, self.port)
        await listener.serve_forever()

    async def _serve(self, from_client: StreamReader, to_client: StreamWriter) -> None:
        # The TCP handshake also takes a round trip.
        await asyncio.sleep(self.round_trip)
        with suppress(OSError), closing(to_client):
            from_server, to_server = await asyncio.open_connection(self.host, self.target_port)
            await asyncio.gather(self._forward(from_client, to_server), self._forward(from_server, to_client))

    async def _forward(self, source: StreamReader, destination: StreamWriter) -> None:
        in_flight = InFlight()
        receiver = asyncio.create_task(self._receive(source, in_flight))

        with closing(destination):
            while chunk := await in_flight.get():
                due, data = chunk
                await asyncio.sleep(due - time.monotonic())
                destination.write(data)
        await receiver

    async def _receive(self, source: StreamReader, in_flight: InFlight) -> None:
        with suppress(OSError):
            while data := await source.read(1 << 16):
                in_flight.put_nowait((time.monotonic() + self.round_trip / 2, data))
        in_flight.put_nowait(None)


if __name__ == "__main__":
    host, port, target_port, round_trip = sys.argv[1:]
    asyncio.run(Relay(host, int(port), int(target_port), float(round_trip)).run())
