"""Runs Lua scripts in the gateway, so that a profile can choose the Lua version and its rules."""

import importlib
from collections.abc import Callable
from hashlib import sha1
from typing import Any

from .profiles import Profile
from .resp import Command, Error, Reply, Status

#: Defines the `redis` table. Like Redis, it refuses reads of undefined globals.
ENVIRONMENT = b"""
local run, sha1hex = ...
redis = {pcall = function(...) return run(...) end, sha1hex = sha1hex}
function redis.call(...)
  local reply = run(...)
  if type(reply) == 'table' and reply.err then error(reply.err, 0) end
  return reply
end
setmetatable(_G, {__index = function(_, name) error('undefined global ' .. name, 2) end})
"""


def script_hash(text: bytes) -> bytes:
    return sha1(text).hexdigest().encode()


def keys_of(command: Command) -> Command:
    match command:
        case [b"TIME" | b"INFO" | b"SCAN" | b"PUBSUB" | b"PUBLISH", *_]:
            return []
        case [b"MGET" | b"DEL", *keys]:
            return keys
        case [b"EVAL" | b"EVALSHA", _, count, *rest]:
            return rest[: int(count)]
    return command[1:2]


def with_dragonfly_types(command: Command, reply: Any) -> Any:
    """Converts the replies that Dragonfly passes to a script as numbers."""
    if command[0] == b"ZSCORE" and isinstance(reply, bytes):
        return float(reply)
    if command[0] == b"TIME":
        return [int(part) for part in reply]
    if command[-1] == b"WITHSCORES" and isinstance(reply, list):
        reply[1::2] = map(float, reply[1::2])
    return reply


class Interpreter:
    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._module = importlib.import_module(f"lupa.{profile.lua}")
        self._lua = self._module.LuaRuntime(encoding=None)
        self._lua.execute(ENVIRONMENT, self._run_command, script_hash)
        self._scripts: dict[bytes, tuple[bytes, Any]] = {}

    def evaluate(self, command: Command, call: Callable[[Command], Reply]) -> Reply:
        """Runs `EVAL` or `EVALSHA`. `call` runs each command of the script."""
        name = command[1]
        if command[0] == b"EVAL":
            name = script_hash(command[1])
            self._scripts[name] = (command[1], self._lua.compile(command[1]))
        if name not in self._scripts:
            return Error(b"NOSCRIPT No matching script")

        self._text, function = self._scripts[name]
        self._keys = keys_of(command)
        self._call = call
        self._lua.globals()[b"KEYS"] = self._lua.table_from(self._keys)
        self._lua.globals()[b"ARGV"] = self._lua.table_from(command[3 + len(self._keys) :])
        try:
            return self._to_reply(function())
        except self._module.LuaError as error:
            return Error(b"ERR " + str(error).splitlines()[0].encode())

    def _run_command(self, *words: bytes | float) -> Any:
        # A float keeps its fraction, so that a server refuses it where it expects an integer.
        command = [word if isinstance(word, bytes) else repr(word).encode() for word in words]
        reply = self._refusal(command) or self._call(command)
        if self._profile.lua == "lua54":
            reply = with_dragonfly_types(command, reply)
        return self._to_lua(reply)

    def _refusal(self, command: Command) -> Error | None:
        if any(word in self._profile.refused_in_scripts for word in command):
            return Error(b"ERR not allowed from script")

        flag = self._profile.undeclared_keys_flag
        allows_any_key = flag is not None and self._text.startswith(flag)
        if not allows_any_key and not set(keys_of(command)) <= set(self._keys):
            return Error(b"ERR the key is not in KEYS")
        return None

    def _to_lua(self, reply: Any) -> Any:
        match reply:
            case None:
                return False
            case Status(text):
                return self._lua.table_from({b"ok": text})
            case Error(text):
                return self._lua.table_from({b"err": text})
            case list():
                return self._lua.table_from([self._to_lua(entry) for entry in reply])
        return reply

    def _to_reply(self, value: Any) -> Reply:
        match value:
            case None | False:
                return None
            case bytes():
                return value
            case int():
                return int(value)
            # Only Lua 5.4 has whole floats, and Dragonfly returns them as strings.
            case float():
                return repr(value).encode()
        if value[b"err"]:
            return Error(value[b"err"])

        entries: list[Reply] = []
        while (entry := value[len(entries) + 1]) is not None:
            entries.append(self._to_reply(entry))
        return entries
