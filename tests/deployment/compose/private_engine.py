"""A temporary Docker daemon for machines on which none is running.

The daemon has its own socket, data directory, and network, mount and PID namespaces. It leaves
the host's firewall alone, and its containers end with it. It cannot reach a registry.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

START_TIMEOUT_SECONDS = 120
NEED = Path(__file__).resolve().parents[3] / "tools/need"

# An empty /run hides the host's containerd. The shell is PID 1 of the namespace and exits when its
# standard input closes, so the daemon stops even if the test is killed.
LAUNCH = """set -e
mount -t tmpfs tmpfs /run
ip link set lo up
trap 'exit 1' TERM
{ dockerd "$@" || kill 1; } &
read -r _
"""


class EngineUnavailable(Exception):
    """The reason why this machine cannot run a Docker daemon."""


class PrivateEngine:
    """A daemon that keeps all of its files in one directory."""

    def __init__(self, directory: Path) -> None:
        self.host = f"unix://{directory}/docker.sock"
        self._log = directory / "log"
        self._cgroup = directory.name
        config = directory / "daemon.json"
        config.write_text("{}")
        command = ["unshare", "--net", "--mount-proc", "--pid", "--fork", "--kill-child"]
        command += ["sh", "-c", LAUNCH, "sh", f"--host={self.host}", f"--config-file={config}"]
        command += [f"--data-root={directory}/data", f"--cgroup-parent=/{self._cgroup}"]
        command += ["--exec-opt=native.cgroupdriver=cgroupfs"]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True
            )

    def wait_until_ready(self) -> None:
        """Returns once the daemon answers, or raises `EngineUnavailable` with its last log line."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        probe = ["docker", "--host", self.host, "version"]
        while self._process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(subprocess.TimeoutExpired):
                if subprocess.run(probe, capture_output=True, timeout=10).returncode == 0:
                    return
            time.sleep(0.2)
        last_line = self._log.read_text().strip().rpartition("\n")[2]
        raise EngineUnavailable(f"dockerd did not start: {last_line}")

    def enter_network(self) -> None:
        """Moves this process into the network namespace in which the daemon publishes ports."""
        with Path(f"/proc/{self._process.pid}/ns/net").open() as namespace:
            os.setns(namespace, os.CLONE_NEWNET)

    def stop(self) -> None:
        """Stops the daemon and its containers, and removes their cgroups (version 1 or 2)."""
        self._process.communicate()
        root = Path("/sys/fs/cgroup")
        for parent in [root / self._cgroup, *root.glob(f"*/{self._cgroup}")]:
            for cgroup, _, _ in os.walk(parent, topdown=False):
                with contextlib.suppress(OSError):
                    Path(cgroup).rmdir()


@contextlib.contextmanager
def private_engine() -> Iterator[PrivateEngine]:
    """Installs Docker if necessary and runs a daemon for the duration of the block."""
    if os.geteuid() != 0:
        raise EngineUnavailable("no Docker daemon answers, and starting one requires root")
    if subprocess.run([NEED, "dockerd=docker.io", "ip=iproute2"]).returncode != 0:
        raise EngineUnavailable("docker.io could not be installed")
    with contextlib.ExitStack() as cleanup:
        directory = Path(tempfile.mkdtemp(prefix="redlockd-docker-", dir="/var/tmp"))
        cleanup.callback(shutil.rmtree, directory)
        engine = PrivateEngine(directory)
        cleanup.callback(engine.stop)
        engine.wait_until_ready()
        yield engine
