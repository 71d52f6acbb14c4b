"""Locks through the Python client, the Rust client, `redlockd run` and plain JSON calls."""

import json
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from subprocess import PIPE
from types import ModuleType
from typing import Any

import redlockd

from harness import start_thread

from .build import Build
from .deployment import Deployment
from .history import Kind
from .side import Lease, LockFailure

SECOND_NAME = "second-name"
TREE_PREFIX = "redlockd:tree:"
LOCK_OPTIONS: dict[Kind, dict[str, Any]] = {
    Kind.SHARED: {"shared": True},
    Kind.MULTI_NAME: {"and_": [SECOND_NAME]},
    Kind.SUBTREE: {"subtree": True},
    Kind.SEMAPHORE: {"slots": 3},
    Kind.MINIMUM_HOLD: {"at_most_every": 60},
    Kind.LONG_HOLD: {"at_most_every": 3600},
}


class RedlockdSide:
    def __init__(self, deployment: Deployment, build: Build, ttl: float) -> None:
        self.ttl = ttl
        self._deployment = deployment
        self._build = build
        self._library = build.import_client()
        self._client = self._create_client()

    def acquire(self, name: str, kind: Kind, wait: float) -> Lease:
        if kind is Kind.FIRST_ATTEMPT:
            return JsonLease(self._deployment.proxy.address, name, self.ttl)
        if kind is Kind.COMMAND:
            return CommandLease(self._deployment, name, self.ttl)
        if kind is Kind.RUST:
            return RustLease(self._deployment, self._build, name, self.ttl)

        if kind in (Kind.PATH, Kind.SUBTREE):
            name = f"//{name}"
        # A client batches its renewals, and a full Redis lets a script continue after its first
        # write. One lock type could thus hide that another cannot be renewed.
        client = self._create_client() if kind.is_long else self._client
        try:
            lease = client.lock(name, ttl=self.ttl, wait=wait, **LOCK_OPTIONS.get(kind, {})).acquire()
        except self._library.Error as error:
            raise LockFailure(error) from error
        return ClientLease(self._library, lease, _stored_keys(name, kind, lease.slot))

    def _create_client(self) -> redlockd.Client:
        client: redlockd.Client = self._library.Client([self._deployment.proxy.address])
        self._deployment.sandbox.callback(client.close)
        return client


def _stored_keys(name: str, kind: Kind, slot: int) -> tuple[str, ...]:
    """Returns the keys that docs/design/protocol/lock-types.md specifies for a lease."""
    parent = name.rpartition("/")[0]
    match kind:
        case Kind.MULTI_NAME:
            return (name, SECOND_NAME)
        case Kind.PATH:
            return (name, TREE_PREFIX + parent)
        case Kind.SUBTREE:
            return (name, TREE_PREFIX + name, parent)
        case _:
            return (f"{name}#{slot}" if slot else name,)


class ClientLease:
    def __init__(self, library: ModuleType, lease: redlockd.Lease, keys: tuple[str, ...]) -> None:
        self.token: int | None = lease.token
        self.keys = keys
        self._library = library
        self._lease = lease

    def keep(self) -> None:
        if not self._lease.is_valid:
            raise LockFailure("the client signalled a loss")

    def release(self) -> None:
        try:
            self._lease.release()
        except self._library.Lost as error:
            raise LockFailure(error) from error
        except self._library.Unavailable:
            pass  # The work is done, and the lease expires.


class JsonLease:
    """A lease whose acquire and release are each sent once."""

    def __init__(self, address: str, name: str, ttl: float) -> None:
        self.keys: tuple[str, ...] = (name,)
        self._address = address
        self._ttl = ttl

        response = self._call("Acquire", name=name, ttl=f"{ttl}s")
        if "granted" not in response:
            raise LockFailure(response.get("message", response))
        self.token: int | None = int(response["granted"]["fencingToken"])
        self._lock_id = response["granted"]["lockId"]

    def keep(self) -> None:
        """Does nothing, because the job ends before a renewal is due."""

    def release(self) -> None:
        with suppress(LockFailure):
            self._call("Release", lockId=self._lock_id)

    def _call(self, method: str, **fields: str) -> Any:
        headers = {"content-type": "application/json"}
        try:
            with closing(HTTPConnection(self._address, timeout=self._ttl)) as connection:
                connection.request("POST", f"/redlock.v1.LockService/{method}", json.dumps(fields), headers)
                return json.load(connection.getresponse())
        except (OSError, HTTPException) as error:
            raise LockFailure(error) from error


class RustLease:
    """A `redlockd-bench holder`, which prints one line for the grant and one for the lease's end."""

    def __init__(self, deployment: Deployment, build: Build, name: str, ttl: float) -> None:
        self.keys: tuple[str, ...] = (name,)
        variables = {"REDLOCKD_SERVER": deployment.proxy.url}
        process = deployment.sandbox.spawn("rust", [build.bench, "holder"], variables, stdin=PIPE, stdout=PIPE)
        assert process.stdin is not None and process.stdout is not None
        self._commands = process.stdin
        self._events = process.stdout

        command = {"do": "lock", "id": 1, "name": name, "ttl": round(ttl * 1000)}
        with suppress(BrokenPipeError):
            self._commands.write(f"{json.dumps(command)}\n".encode())
            self._commands.flush()
        self.token: int | None = self._expect("held")["token"]
        self._end = start_thread(lambda: self._expect("released", "unavailable"))

    def keep(self) -> None:
        if self._end.done():
            self._end.result()

    def release(self) -> None:
        self._commands.close()
        self._end.result()

    def _expect(self, *outcomes: str) -> Any:
        event = json.loads(self._events.readline() or "{}")
        if event.get("is") not in outcomes:
            raise LockFailure(f"the Rust client reported {event}; see rust.log")
        return event


class CommandLease:
    """A `redlockd run` whose command prints its token and then runs until its input ends."""

    def __init__(self, deployment: Deployment, name: str, ttl: float) -> None:
        self.keys: tuple[str, ...] = (name,)
        proxy = deployment.proxy
        script = 'echo "$REDLOCK_FENCING_TOKEN"; exec cat'
        self._process = deployment.sandbox.spawn(
            "run",
            [deployment.sandbox.binary, "run", "-n", f"--ttl={ttl:.0f}s", name, "--", "sh", "-c", script],
            {"REDLOCKD_SERVER": proxy.url},
            stdin=PIPE,
            stdout=PIPE,
        )

        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise self._failure()
        self.token: int | None = int(line)

    def keep(self) -> None:
        if self._process.poll() is not None:
            raise self._failure()

    def release(self) -> None:
        self._process.communicate()
        if self._process.returncode != 0:
            raise self._failure()

    def _failure(self) -> LockFailure:
        return LockFailure(f"redlockd run exited with status {self._process.wait()}; see run.log")
