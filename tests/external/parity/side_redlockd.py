"""Locks through the Python client and `redlockd run`."""

import redlockd

from .deployment import Deployment
from .history import Kind
from .side import Lease, LockFailure


class RedlockdSide:
    def __init__(self, deployment: Deployment, ttl: float) -> None:
        self.ttl = ttl
        self._deployment = deployment
        self._client = redlockd.Client([deployment.proxy.address])
        deployment.sandbox.callback(self._client.close)

    def acquire(self, name: str, kind: Kind, wait: float) -> Lease:
        if kind is Kind.COMMAND:
            return CommandLease(self._deployment, name, self.ttl)
        try:
            return ClientLease(self._client.lock(name, ttl=self.ttl, wait=wait).acquire())
        except redlockd.Error as error:
            raise LockFailure(error) from error


class ClientLease:
    def __init__(self, lease: redlockd.Lease) -> None:
        self.token: int | None = lease.token
        self._lease = lease

    def keep(self) -> None:
        if not self._lease.is_valid:
            raise LockFailure("the client signalled a loss")

    def release(self) -> None:
        try:
            self._lease.release()
        except redlockd.Lost as error:
            raise LockFailure(error) from error
        except redlockd.Unavailable:
            pass  # The work is done, and the lease expires.


class CommandLease:
    """A `redlockd run` whose command prints its token and then runs until its input ends."""

    def __init__(self, deployment: Deployment, name: str, ttl: float) -> None:
        proxy = deployment.proxy
        script = 'echo "$REDLOCK_FENCING_TOKEN"; exec cat'
        self._process = deployment.sandbox.spawn(
            "run",
            [proxy.binary, "run", "-n", f"--ttl={ttl:.0f}s", name, "--", "sh", "-c", script],
            {"REDLOCKD_SERVER": f"http://{proxy.address}"},
            has_pipes=True,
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
