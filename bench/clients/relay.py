"""A TCP relay that adds a round-trip time to loopback ports. It runs in its own process."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import subprocess
import sys
from collections.abc import Iterator

from servers import running


@contextlib.contextmanager
def start_relay(ports: list[int], round_trip: float) -> Iterator[list[int]]:
    """Yields, for each port, one that reaches it with a further `round_trip` seconds of delay."""
    with running([sys.executable, __file__, str(round_trip), *map(str, ports)], stdout=subprocess.PIPE) as process:
        assert process.stdout
        yield [int(process.stdout.readline()) for _ in ports]


async def _copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter, delay: float) -> None:
    def deliver(data: bytes) -> None:
        if not sink.is_closing():
            sink.write(data)

    with contextlib.suppress(OSError):
        while data := await source.read(1 << 17):
            asyncio.get_running_loop().call_later(delay, deliver, data)
    await asyncio.sleep(delay)
    with contextlib.suppress(OSError):
        sink.write_eof()


async def _relay(port: int, delay: float, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
    with contextlib.closing(client), contextlib.suppress(OSError):
        responses, server = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(server):
            await asyncio.gather(_copy(requests, server, delay), _copy(responses, client, delay))


async def _serve(round_trip: float, ports: list[int]) -> None:
    for port in ports:
        handler = functools.partial(_relay, port, round_trip / 2)
        server = await asyncio.start_server(handler, "127.0.0.1", 0, backlog=4096)
        print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(float(sys.argv[1]), [int(port) for port in sys.argv[2:]]))
