"""Warns about *plain commands*: those that the application itself sends to a lock's key.

Such a command reaches only Redis. A `DEL` leaves redlockd's lock held, and in the stage `redlockd`
an `EXISTS` finds no lock.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from contextvars import ContextVar
from types import FrameType
from typing import Any, Callable, NamedTuple

import redis.asyncio.connection
import redis.client
import redis.cluster

from ..interrupts import reraise_interrupt
from . import library, servers

#: The number of recently used locks whose keys are watched.
MAX_WATCHED_KEYS = 10_000

# Limit on the servers, or clients of a Redis Cluster, on which one key is watched.
_MAX_SERVERS_PER_KEY = 16

#: Whether the current thread or task is sending a lock's own command.
is_own_command: ContextVar[bool] = ContextVar("redlockd.redis_py.plain_commands", default=False)

# The methods through which every command passes. Of several names, the first that exists applies.
#
# Tracing libraries wrap a client's `execute_command`, and cannot remove their wrapper from below
# another one. Only redis-py 5.0 has no alternative.
#
# A blocking client is checked before it takes a connection, which a log handler may need. A handler
# cannot wait for an asyncio connection.
_HOOKS = (
    (redis.client, "Redis", ("_execute_command", "execute_command")),
    (redis.client, "Pipeline", ("execute_command",)),
    (redis.cluster, "RedisCluster", ("_internal_execute_command", "execute_command")),
    (redis.cluster, "ClusterPipeline", ("execute_command",)),
    # In newer versions of redis-py, a cluster pipeline passes some commands straight to its strategy.
    (redis.cluster, "PipelineStrategy", ("execute_command",)),
    (redis.cluster, "TransactionStrategy", ("execute_command",)),
    (redis.asyncio.connection, "AbstractConnection", ("pack_command",)),
)

# The packages that only pass a command on. A warning names their caller.
_FORWARDING_PACKAGES = {"redis", "redlockd", "django_redis", "ddtrace", "opentelemetry", "sentry_sdk"}

_log = logging.getLogger("redlockd")


class _Rule(NamedTuple):
    #: The positions of the keys, counting the command as 0. `None` if an argument has their number.
    keys: slice | None
    advice: str


_FIRST = slice(1, 2)
_ALL = slice(1, None)

_FREE = "before the stage both, replace it with lock.force_release()"
_EXTEND = "before the stage both, replace it with lock.extend(seconds, replace_ttl=True)"
_CHANGE = "before the stage both, change the lock only through its methods, and store data in another key"
_READ = "before the stage redlockd, replace it with lock.locked() or lock.owned(), and store data in another key"
_READ_EXPIRY = "before the stage redlockd, remove it, or store the lock's end in another key"

_RULES = {
    command: _Rule(keys, advice)
    for commands, keys, advice in (
        ("DEL UNLINK", _ALL, _FREE),
        ("DELEX GETDEL", _FIRST, _FREE),
        ("EXPIRE EXPIREAT GETEX PERSIST PEXPIRE PEXPIREAT", _FIRST, _EXTEND),
        ("APPEND GETSET MOVE PSETEX SET SETEX SETNX SETRANGE", _FIRST, _CHANGE),
        ("MSET MSETNX", slice(1, None, 2), _CHANGE),
        ("RENAME RENAMENX", _ALL, _CHANGE),
        ("EVAL EVALSHA FCALL", None, _CHANGE),
        ("EXISTS MGET TOUCH WATCH", _ALL, _READ),
        ("DUMP GET GETRANGE STRLEN TYPE", _FIRST, _READ),
        ("EVAL_RO EVALSHA_RO FCALL_RO", None, _READ),
        ("EXPIRETIME PEXPIRETIME PTTL TTL", _FIRST, _READ_EXPIRY),
    )
    for command in commands.split()
}


class _Watcher:
    """The state from `start` to `stop`. It has no mutex, which a fork or an interrupt could leave locked."""

    def __init__(self) -> None:
        #: The servers of each lock by the hash of `(database, key)`, oldest first. A key can have any size.
        self.keys: OrderedDict[int, tuple[Hashable, ...]] = OrderedDict()
        #: The commands about which there has been no warning.
        self.rules = dict(_RULES)
        #: The original of each hook, and its replacement.
        self.methods: dict[tuple[type, str], tuple[object, object]] = {}

    def remember(self, lock: Any) -> None:
        key = _to_text(library.find_key_prefix(lock.redis)) + _to_text(lock.name)
        entry = hash((library.find_database(lock.redis), key))
        server, known = servers.identify(lock.redis), self.keys.get(entry, ())
        self.keys[entry] = known if server in known else (server, *known)[:_MAX_SERVERS_PER_KEY]
        self.keys.move_to_end(entry)
        if len(self.keys) > MAX_WATCHED_KEYS:
            self.keys.popitem(last=False)

    def check(self, sender: object, arguments: Sequence[Any]) -> None:
        command = _to_text(arguments[0]).upper()
        rule = self.rules.get(command)
        if rule is None or is_own_command.get():
            return

        for key in arguments[rule.keys or slice(3, 3 + int(arguments[2]))]:
            # Removing the rule selects one thread, and lets a log handler itself use Redis.
            if self._is_lock(sender, _to_text(key)) and self.rules.pop(command, None) is not None:
                message = "lock %.200r: %s%s reaches only the key in Redis, and not redlockd's lock; %s"
                _log.warning(message, _to_text(key), command, _describe_caller(), rule.advice)

    def _is_lock(self, sender: object, key: str) -> bool:
        known = self.keys.get(hash((servers.find_database(sender), key)), ())
        return any(servers.leads_to(sender, server) for server in known)


_watcher: _Watcher | None = None


def start() -> None:
    """Starts to check the commands of all clients, unless that has already started."""
    global _watcher
    if _watcher is not None:
        return
    _watcher = watcher = _Watcher()
    for module, class_name, names in _HOOKS:
        target = getattr(module, class_name, object)
        name = next((name for name in names if name in vars(target)), names[0])
        original = vars(target).get(name)
        if hasattr(original, "__get__"):  # A mock is no method, and would receive an extra argument.
            wrapper = _wrap(getattr(target, name), watcher)
            watcher.methods[target, name] = original, wrapper
            setattr(target, name, wrapper)


def stop() -> None:
    """Undoes `start`, and forgets all keys and warnings."""
    global _watcher
    watcher, _watcher = _watcher, None
    if watcher is None:
        return
    watcher.keys.clear()
    watcher.rules.clear()
    for (target, name), (original, wrapper) in watcher.methods.items():
        # Another library may have wrapped the method since. Our wrapper then stays, and does nothing.
        if vars(target).get(name) is wrapper:
            setattr(target, name, original)


def watch(lock: Any) -> None:
    """Records that the program has used a lock. Does nothing unless `start` is in effect."""
    if (watcher := _watcher) is not None:
        try:
            watcher.remember(lock)
        except Exception as error:  # The client may be a test double.
            reraise_interrupt(error)


def _wrap(method: Callable[..., Any], watcher: _Watcher) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(sender: object, /, *arguments: object, **options: object) -> Any:
        try:
            if watcher.keys:
                watcher.check(sender, arguments)
        except Exception as error:  # redis-py reports invalid arguments itself.
            reraise_interrupt(error)
        return method(sender, *arguments, **options)

    return call


def _to_text(value: object) -> str:
    """Returns one form for all the values that redis-py sends as the same bytes."""
    if isinstance(value, str):
        return value if type(value) is str else str.__str__(value)  # An enum's own `__str__` differs.
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value).decode(errors="surrogateescape")
    return repr(value) if isinstance(value, (int, float)) else ""


def _describe_caller() -> str:
    """Returns " at FILE:LINE" for the code that sends the command, or "" if it is a task of its own."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _FORWARDING_PACKAGES:
            return "" if package == "asyncio" else f" at {frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
