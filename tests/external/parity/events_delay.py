"""Events that delay the replies of Redis."""

import signal
import threading
import time
from dataclasses import dataclass
from functools import partial

from harness import require, start_thread

from .deployment import Deployment, Needs
from .event import Condition, Incident
from .first_attempts import MAX_HARMLESS_PAUSE
from .history import Interval
from .server import Server, connect_as_admin


def _freeze(servers: list[Server], duration: float) -> bool:
    """Stops the servers for `duration` seconds. Returns whether a `PING` to each had to wait."""
    processes = [server.process for server in servers]
    for process in processes:
        process.send_signal(signal.SIGSTOP)

    pings = [start_thread(server.admin.ping) for server in servers]
    time.sleep(duration)
    were_silent = not any(ping.done() for ping in pings)

    for process in processes:
        process.send_signal(signal.SIGCONT)
    return were_silent


@dataclass(frozen=True)
class Distance(Condition):
    round_trip: float
    subject = "network"

    def declare(self, needs: Needs) -> None:
        needs.round_trip = self.round_trip

    def sustain(self, deployment: Deployment, stop: threading.Event) -> None:
        stop.wait()
        for endpoint in deployment.endpoints():
            with connect_as_admin(endpoint) as client:
                client.ping()
                start = time.monotonic()
                client.ping()
                require(time.monotonic() - start >= self.round_trip, f"a round trip takes {self.round_trip} s")


@dataclass(frozen=True)
class Throttling(Condition):
    """A CPU quota, which stops the servers for part of each period. Both fields are in seconds."""

    stopped: float
    period: float
    subject = "scheduling"

    def sustain(self, deployment: Deployment, stop: threading.Event) -> None:
        outcomes = []
        while not stop.wait(self.period - self.stopped):
            outcomes.append(_freeze(deployment.primaries, self.stopped))
        require(sum(outcomes) > len(outcomes) / 2, "throttling delays a PING in most periods")


@dataclass(frozen=True)
class Stall(Incident):
    """An incident in which Redis serves no lock for `duration` seconds at a time."""

    duration: float
    subject = "scheduling"

    @property
    def is_disruptive(self) -> bool:
        return self.duration > MAX_HARMLESS_PAUSE


@dataclass(frozen=True)
class Pause(Stall):
    """Simultaneous pauses of all primaries, one second apart."""

    count: int = 1

    def cause(self, deployment: Deployment) -> None:
        for index in range(self.count):
            if index > 0:
                time.sleep(1)
            with deployment.control:
                require(_freeze(deployment.primaries, self.duration), "a paused server does not reply")


@dataclass(frozen=True)
class WritePause(Stall):
    """`CLIENT PAUSE WRITE`, during which Redis still serves reads."""

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            for thread in [start_thread(partial(self._pause, server)) for server in deployment.primaries]:
                thread.result()

    def _pause(self, server: Server) -> None:
        start = time.monotonic()
        server.admin.client_pause(round(self.duration * 1000), all=False)
        server.admin.eval("return 1", 0)
        require(time.monotonic() - start > self.duration * 0.9, "a script waits for the end of the pause")


@dataclass(frozen=True)
class SlowCommand(Stall):
    """A command that blocks Redis as `KEYS` does, but takes no processor time from other rows."""

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            admin = deployment.primaries[0].admin
            admin.execute_command("DEBUG", "SLEEP", self.duration)
            elapsed = admin.info("commandstats")["cmdstat_debug"]["usec"] / 1e6
        require(elapsed > self.duration * 0.9, "the statistics show the slow command")


@dataclass(frozen=True)
class HungNode(Incident):
    """A pause of the last of several independent servers, which redis-py does not use."""

    duration: float
    subject = "scheduling"

    def cause(self, deployment: Deployment) -> None:
        start = time.monotonic()
        with deployment.control:
            require(_freeze(deployment.primaries[-1:], self.duration), "a hung node does not reply")
        deployment.history.minority_hangs.append(Interval(start, time.monotonic()))
