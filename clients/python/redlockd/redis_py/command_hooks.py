"""Wraps the methods of redis-py through which every command passes."""

import functools
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

import redis.asyncio.connection
import redis.client
import redis.cluster

from ..coroutines import run_blocking
from .drivers import AsyncDriver, Driver

#: A step that precedes a command. It raises an exception if the command must not be sent.
Check = Callable[[Driver], Coroutine[Any, Any, None]]

#: A function that returns the checks for a command, given its sender and its arguments.
Inspect = Callable[[object, Sequence[Any]], Sequence[Check]]

_Method = Callable[..., Any]


class _CheckedChunks(list[bytes]):
    """Packed commands of an asyncio connection. Their checks run when they are sent, where they can wait."""

    def __init__(self, chunks: Iterable[bytes], checks: Sequence[Check]) -> None:
        super().__init__(chunks)
        self.checks = checks


def _wrap_execute(method: _Method, inspect: Inspect) -> _Method:
    def execute(sender: object, /, *arguments: object, **options: object) -> Any:
        for check in inspect(sender, arguments):
            run_blocking(check(Driver()))
        return method(sender, *arguments, **options)

    return execute


def _wrap_pack(method: _Method, inspect: Inspect) -> _Method:
    def pack(connection: object, /, *arguments: object) -> Any:
        checks = inspect(connection, arguments)
        chunks = method(connection, *arguments)
        return _CheckedChunks(chunks, checks) if checks else chunks

    return pack


def _wrap_pack_many(method: _Method, inspect: Inspect) -> _Method:
    def pack_many(connection: object, /, commands: Iterable[Iterable[object]]) -> Any:
        listed = [tuple(arguments) for arguments in commands]
        checks = [check for arguments in listed for check in inspect(connection, arguments)]
        chunks = method(connection, listed)
        return _CheckedChunks(chunks, checks) if checks else chunks

    return pack_many


def _wrap_send(method: _Method, inspect: Inspect) -> _Method:
    async def send(connection: object, /, command: object, *arguments: object, **options: object) -> Any:
        if isinstance(command, _CheckedChunks):
            for check in command.checks:
                await check(AsyncDriver())
        return await method(connection, command, *arguments, **options)

    return send


# Of several method names, the first that exists applies.
#
# Tracing libraries wrap a client's `execute_command`, and cannot remove their wrapper from below
# another one. Only redis-py 5.0 has no alternative.
#
# A blocking client is checked before it takes a connection, which a log handler may need. A handler
# cannot wait for an asyncio connection.
_HOOKS = (
    (redis.client, "Redis", ("_execute_command", "execute_command"), _wrap_execute),
    (redis.client, "Pipeline", ("execute_command",), _wrap_execute),
    (redis.cluster, "RedisCluster", ("_internal_execute_command", "execute_command"), _wrap_execute),
    (redis.cluster, "ClusterPipeline", ("execute_command",), _wrap_execute),
    # In newer versions of redis-py, a cluster pipeline passes some commands straight to its strategy.
    (redis.cluster, "PipelineStrategy", ("execute_command",), _wrap_execute),
    (redis.cluster, "TransactionStrategy", ("execute_command",), _wrap_execute),
    (redis.asyncio.connection, "AbstractConnection", ("pack_command",), _wrap_pack),
    (redis.asyncio.connection, "AbstractConnection", ("pack_commands",), _wrap_pack_many),
    (redis.asyncio.connection, "AbstractConnection", ("send_packed_command",), _wrap_send),
)


class CommandHooks:
    """Passes the commands of all clients to `inspect`, from its creation until `remove`."""

    def __init__(self, inspect: Inspect) -> None:
        #: The original of each hook, and its replacement.
        self._methods: dict[tuple[type, str], tuple[object, object]] = {}
        for module, class_name, names, wrap in _HOOKS:
            target = getattr(module, class_name, object)
            name = next((name for name in names if name in vars(target)), names[0])
            original = vars(target).get(name)
            if hasattr(original, "__get__"):  # A mock is no method, and would receive an extra argument.
                method = getattr(target, name)
                wrapper = functools.wraps(method)(wrap(method, inspect))
                self._methods[target, name] = original, wrapper
                setattr(target, name, wrapper)

    def remove(self) -> None:
        """Restores each method, unless another library has wrapped it since."""
        for (target, name), (original, wrapper) in self._methods.items():
            if vars(target).get(name) is wrapper:
                setattr(target, name, original)
