"""Records a release's data: `PYTHONPATH=tests python3 tests/compatibility/record.py BINARY VERSION`.

It writes one file per counter type to `stored`, with a JSON object on each line. `stored_data.rs`
opens them. Whatever identifies a Redis process becomes a placeholder such as `<run_id a>`.
"""

import hashlib
import json
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import Proxy, Redis, Sandbox, run, run_check, wait_until

Line = dict[str, Any]

#: For each lock type: its request, and names whose exclusive locks conflict with it.
LOCK_TYPES: list[tuple[Line, list[str]]] = [
    ({"name": "retryable", "requestId": "BwcHBwcHBwcHBwcHBwcHBw==", "attempt": 2, "reason": "why"}, ["retryable"]),
    ({"name": "shared", "mode": "LOCK_MODE_SHARED"}, ["shared"]),
    ({"name": "plain", "slots": 2}, ["plain#1"]),
    ({"name": "a", "moreNames": ["b"], "mode": "LOCK_MODE_ALL"}, ["a", "b"]),
    ({"name": "c", "moreNames": ["d"], "mode": "LOCK_MODE_SHARED"}, ["c", "d"]),
    ({"name": "//path/a/b"}, ["//path/a/b"]),
    ({"name": "//tree/a", "subtree": True, "mode": "LOCK_MODE_ALL"}, ["//tree/a", "//tree/a/b"]),
]

TOKEN_HASH = hashlib.sha256(b"example-token").hexdigest()
ACCESS = f"""anybody = {{ lock = ["*"], force = ["*"], operate = true }}
[ci]
tokens = ["sha256:{TOKEN_HASH} runners"]
certificates = ["spiffe://example.com/ci/*"]
users = ["1001"]
lock = ["ci/*"]
see = ["plain"]
max_ttl = "1m"
rate = 100
waiters = 50
"""

#: Returns the server's time, and the name, type, content and TTL of each key.
DUMP = """
local time, keys = redis.call('TIME'), {}
for _, key in ipairs(redis.call('KEYS', '*')) do
  local kind, words = redis.call('TYPE', key).ok, {}
  if kind == 'string' then words = {redis.call('GET', key)} end
  if kind == 'hash' then words = redis.call('HGETALL', key) end
  if kind == 'zset' then words = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES') end
  keys[#keys + 1] = {key, kind, words, redis.call('PTTL', key)}
end
return cjson.encode({time[1], keys})
"""


def write_files(sandbox: Sandbox, servers: dict[str, Redis]) -> Line:
    """Writes the configuration that the release prints, and an access file if it supports one."""
    urls = ",".join(servers[name].url for name in "abc")
    flags: list[object] = ["--nodes-urls", urls, "--nodes-names", "a,b,c", "--limits-max-ttl", "1h"]
    flags += ["--nodes-timeout", "10s", "--fencing-timeout", "10s"]
    flags += ["--fencing-url", servers["z"].url] if "z" in servers else ["--fencing-counter", "quorum"]

    files = {}
    if "--access-file" in run(sandbox.binary, "serve", "--help"):
        files["access.toml"] = ACCESS
        (sandbox.directory / "access.toml").write_text(ACCESS)
        flags += ["--access-file", sandbox.directory / "access.toml"]

    printed = run(sandbox.binary, "serve", "--print-config", *flags)
    files["redlockd.toml"] = re.sub(r"(?m)^(#.*)?\n|  # .*", "", printed)
    (sandbox.directory / "redlockd.toml").write_text(files["redlockd.toml"])
    return files


def take_locks(proxy: Proxy, all_types: bool) -> Iterator[Line]:
    """Takes one exclusive lock, or one lock of each type that the release has."""
    commands = run(proxy.sandbox.binary, "--help")

    def command(name: str, *words: str) -> str:
        owner = [] if name == "revoke" else ["--owner", "ann"]
        return run(proxy.sandbox.binary, name, "--server", proxy.url, *owner, *words)

    def lease(granted: Line, blocks: list[str], is_revoked: bool = False) -> Line:
        fields = {key.replace("_", "").lower(): value for key, value in granted.items()}
        token = int(fields.get("fencingtoken", 0))
        return {"lock_id": fields["lockid"], "token": token, "blocks": blocks, "is_revoked": is_revoked}

    def acquire(name: str) -> Line:
        output = json.loads(command("acquire", name, "--ttl", "30m", "-o", "json"))
        return dict(output.get("granted", output))

    yield lease(acquire("plain"), ["plain"])
    # The first release has only exclusive locks.
    if not all_types or "revoke" not in commands:
        return

    for request, blocks in LOCK_TYPES:
        yield lease(proxy.call("Acquire", ttl="1800s", owner="ann", **request)["granted"], blocks)
    yield lease(acquire("revoked"), ["revoked"], is_revoked=True)
    command("revoke", "revoked", "--reason", "stuck")

    job = ["--at-most-every", "30m", "periodic"]
    command("run", *job, "--", "true")
    yield {"job": job, "at": int(time.time())}
    if "unhold" in commands:
        command("hold", "frozen", "--for", "9h", "--reason", "freeze")
        yield {"hold": "frozen"}
    elif "--limits-max-hold" in run(proxy.sandbox.binary, "serve", "--help"):
        command("run", "--at-most-every", "9h", "--reason", "freeze", "frozen", "--", "true")
        yield {"hold": "frozen"}
    if "--once-per" in command("run", "--help"):
        job = ["--once-per", "month", "monthly"]
        command("run", *job, "--", "true")
        yield {"job": job, "at": int(time.time())}


def shorten_hold_without(proxy: Proxy, node: Redis) -> Line:
    """Shortens a hold from 20 to 9 hours while `node` runs no scripts, so that it keeps the old length."""
    hold = [proxy.sandbox.binary, "hold", "--server", proxy.url, "--owner", "ann", "--reason", "freeze", "shortened"]
    run(*hold, "--for", "20h")
    wait_until(lambda: int(node.command("PTTL", "lock:shortened")) > 19 * 3_600_000, "the node stores the hold")
    node.command("ACL", "SETUSER", "default", "-@scripting")
    run(*hold, "--for", "9h", "--replace")
    return {"hold": "shortened"}


def dump_keys(servers: dict[str, Redis]) -> Iterator[Line]:
    """Returns each key once for all servers that store the same value."""
    keys: dict[str, Line] = {}
    for server_name, server in servers.items():
        seconds, entries = json.loads(server.command("EVAL", DUMP, 0))
        for name, kind, words, ttl_ms in sorted(entries):
            if name.startswith("redlockd:in-use:"):  # These keys expire seconds after a stop.
                continue
            if kind == "hash":
                words = [word for pair in sorted(zip(words[::2], words[1::2], strict=True)) for word in pair]
            identity = json.dumps([name, words[::2] if kind == "zset" else words])
            key = {"key": name, "on": "", "type": kind, "words": words, "ttl_ms": ttl_ms, "at": int(seconds)}
            keys.setdefault(identity, key)["on"] += server_name
    return iter(keys.values())


def record(sandbox: Sandbox, counter: str) -> None:
    durable = ["--appendonly", "yes", "--appendfsync", "always"]
    servers = {name: Redis(sandbox, *durable) for name in ("abc" if counter == "quorum" else "abcz")}
    files = write_files(sandbox, servers)

    proxy = Proxy(sandbox, "serve", "--config", sandbox.directory / "redlockd.toml", "--nodes-bootstrap", "now")
    proxy.start()
    wait_until(lambda: sum(proxy.values("redlock_node_up")) == len(servers), "all servers are up")
    proxy.wait_until_ready()
    lines = [{"file": name, "text": text} for name, text in files.items()]
    lines += take_locks(proxy, all_types=counter == "quorum")
    lines.append(shorten_hold_without(proxy, servers["c"]))
    proxy.process.stop(grace=30)
    servers["c"].command("ACL", "SETUSER", "default", "+@scripting")

    text = "".join(json.dumps(line) + "\n" for line in [*lines, *dump_keys(servers)])
    text = text.replace(str(sandbox.directory), "<directory>")
    for name, server in servers.items():
        text = text.replace(f"127.0.0.1:{server.port}", f"<address {name}>")
        for field, value in re.findall(r"(?m)^(run_id|master_replid):(\w+)", server.command("INFO")):
            text = text.replace(value, f"<{field} {name}>")
    (Path(__file__).with_name("stored") / f"{sys.argv[2]}-{counter}.jsonl").write_text(text)


def record_both(sandbox: Sandbox) -> None:
    record(sandbox, "quorum")
    record(sandbox, "designated")


if __name__ == "__main__":
    run_check(record_both, Path(sys.argv[1]))
