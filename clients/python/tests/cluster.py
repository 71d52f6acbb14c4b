"""Real nodes and proxies on free loopback ports, which are stopped when the test ends."""

import contextlib
import os
import re
import signal
import subprocess
import threading
from pathlib import Path

PROGRAM = os.environ.get("REDLOCKD") or str(Path(__file__).parents[3] / "target/debug/redlockd")


class Proxy:
    """A redlockd process and its children."""

    def __init__(self, *arguments, listen="127.0.0.1:0"):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("REDLOCKD")}
        # An unoptimized proxy on a busy machine can miss the default timeouts by itself.
        environment.update(REDLOCKD_NODES_TIMEOUT="500ms", REDLOCKD_FENCING_TIMEOUT="500ms")
        command = [PROGRAM, *arguments, "--listen", listen, "--metrics-listen", "127.0.0.1:0"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._process = subprocess.Popen(command, **streams, text=True, env=environment)
        self.lines = []
        for line in self._process.stdout:
            self.lines.append(line)
            if found := re.match(r"(?:.* )?listening on (\S+) \(gRPC\)", line):
                self.address = found[1]
                break
        else:
            self.end()
            raise AssertionError("".join(self.lines))
        self._reader = threading.Thread(target=lambda: self.lines.extend(self._process.stdout), daemon=True)
        self._reader.start()

    @property
    def url(self):
        return f"http://{self.address}"

    def signal(self, number):
        self._process.send_signal(number)

    def end(self):
        for number in (signal.SIGCONT, signal.SIGTERM):
            self.signal(number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(20)
        self._process.kill()
        self._process.wait()
        if hasattr(self, "_reader"):
            self._reader.join()
        self._process.stdout.close()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.end()


class Cluster(Proxy):
    """Three nodes, a fencing counter, and a proxy in front of them."""

    def __init__(self, *arguments):
        super().__init__("dev", "--nodes", "3", "--drain-delay", "0s", *arguments)

    def stop_counter(self):
        """Kills the counter server."""
        [pid] = [int(line.split()[3]) for line in self.lines if line.startswith("fence ")]
        os.kill(pid, signal.SIGKILL)

    def proxy(self, *arguments):
        """Starts another proxy for the same nodes."""
        servers = [line.split()[:2] for line in self.lines if line.startswith(("node ", "fence "))]
        nodes = ",".join(f"redis://{address}" for role, address in servers if role == "node")
        [fence] = [f"redis://{address}" for role, address in servers if role == "fence"]
        return Proxy("serve", "--nodes-urls", nodes, "--fencing-url", fence, "--drain-delay", "0s", *arguments)
