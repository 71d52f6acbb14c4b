"""The endpoint of an imitated service, in front of a real server.

One thread serves all clients and blocks on the real server, which makes its scripts atomic.
"""

import asyncio
import re
import ssl
from contextlib import suppress
from functools import partial

from redis.crc import key_slot

from harness import LOCALHOST, start_thread

from .profiles import Profile
from .resp import Command, Error, Reply, Status, Upstream, encode
from .scripts import Interpreter, keys_of

CROSS_SLOT = Error(b"CROSSSLOT Keys in request don't hash to the same slot")


async def read_command(reader: asyncio.StreamReader) -> Command:
    header = await reader.readuntil(b"\n")
    if not header.startswith(b"*"):
        return header.split()

    words = []
    for _ in range(int(header[1:])):
        length = int((await reader.readuntil(b"\n"))[1:])
        words.append((await reader.readexactly(length + 2))[:-2])
    return [words[0].upper(), *words[1:]]


class Client:
    def __init__(self, writer: asyncio.StreamWriter, server_port: int) -> None:
        self.writer = writer
        self.upstream = Upstream(server_port)
        self.is_subscribed = False
        self.password: bytes | None = None

    def forward_messages(self) -> None:
        with suppress(OSError):
            if data := self.upstream.socket.recv(65536):
                self.writer.write(data)
                return
        self.writer.close()


class Gateway:
    def __init__(self, profile: Profile, port: int, server_port: int, tls: ssl.SSLContext | None) -> None:
        #: The valid passwords. If there are none, clients need no login.
        self.passwords: set[bytes] = set()
        self.clients: list[Client] = []
        self._profile = profile
        self._server_port = server_port
        self._interpreter = Interpreter(profile) if profile.lua else None

        self._loop = asyncio.new_event_loop()
        self._listener = self._loop.run_until_complete(asyncio.start_server(self._serve, LOCALHOST, port, ssl=tls))
        self._thread = start_thread(self._loop.run_forever)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.result()
        self._listener.close()

        for client in self.clients:
            client.writer.transport.abort()
        for task in asyncio.all_tasks(self._loop):
            self._loop.run_until_complete(task)
        # A TLS transport closes its socket in a later iteration.
        self._loop.run_until_complete(asyncio.sleep(0))
        self._loop.close()

    def fail_over(self, server_port: int) -> None:
        self._server_port = server_port
        for client in self.clients.copy():
            if client.is_subscribed or not self._profile.hides_failovers:
                self._loop.call_soon_threadsafe(client.writer.transport.abort)

    def expire(self, password: bytes) -> None:
        """Refuses `password` from now on, and closes the connections that still rely on it."""
        self.passwords.remove(password)
        for client in self.clients.copy():
            if client.password == password:
                self._loop.call_soon_threadsafe(client.writer.transport.abort)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = Client(writer, self._server_port)
        self.clients.append(client)
        try:
            with suppress(OSError, EOFError):
                while True:
                    self._handle(client, await read_command(reader))
        finally:
            self.clients.remove(client)
            self._loop.remove_reader(client.upstream.socket)
            client.upstream.close()
            writer.transport.abort()

    def _handle(self, client: Client, command: Command) -> None:
        if client.writer.is_closing():
            raise EOFError
        if client.upstream.port != self._server_port and self._profile.hides_failovers and not client.is_subscribed:
            client.upstream.close()
            client.upstream = Upstream(self._server_port)

        if command[0] == b"SUBSCRIBE":
            client.is_subscribed = True
            self._loop.add_reader(client.upstream.socket, client.forward_messages)

        if client.is_subscribed:
            client.upstream.socket.sendall(encode(command))
        else:
            client.writer.write(encode(self._reply(client, command)))

    def _reply(self, client: Client, command: Command) -> Reply:
        if command[0] == b"AUTH":
            if command[-1] not in self.passwords:
                return Error(b"WRONGPASS invalid token " + command[-1])
            client.password = command[-1]
            return Status(b"OK")
        if self.passwords and client.password is None:
            return Error(b"NOAUTH Authentication required")

        if command[0] in (b"EVAL", b"EVALSHA") and self._interpreter:
            keys = keys_of(command)
            if self._spans_shards(keys):
                return CROSS_SLOT
            return self._interpreter.evaluate(command, partial(self._call, client.upstream, keys[:1]))
        return self._call(client.upstream, [], command)

    def _call(self, upstream: Upstream, script_keys: Command, command: Command) -> Reply:
        if command[0] in self._profile.refused:
            return Error(b"ERR unknown command '%s'" % command[0])
        for option, error in self._profile.unknown_options.items():
            if option in command:
                return Error(error)
        if self._spans_shards(script_keys + keys_of(command)):
            return CROSS_SLOT

        may_overwrite = command[0] == b"SET" and self._profile.set_ignores_other_types
        if may_overwrite and upstream.call([b"TYPE", command[1]]) == Status(b"zset"):
            upstream.call([b"DEL", command[1]])

        reply = upstream.call(command)
        if command[0] == b"INFO" and isinstance(reply, bytes):
            for name, value in self._profile.info.items():
                line = "" if value is None else f"{name}:{value}\r\n"
                reply = re.sub(f"(?m)^{name}:.*\n".encode(), line.encode(), reply)
        return reply

    def _spans_shards(self, keys: Command) -> bool:
        return self._profile.is_sharded and len(set(map(key_slot, keys))) > 1
