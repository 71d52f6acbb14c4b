"""Restarts and failovers."""

import signal
import time
from dataclasses import dataclass

from harness import require

from .deployment import Deployment, Needs, Routing
from .event import Incident
from .history import DataLoss, Interval
from .server import Server, connect_as_admin, wait_until

#: The seconds until a supervisor restarts or replaces a stopped server.
DOWNTIME = 0.5


def _wait_for_endpoint(deployment: Deployment) -> None:
    run_id = deployment.primaries[0].info("run_id")

    def reaches_primary() -> bool:
        with connect_as_admin(deployment.endpoints()[0]) as client:
            return bool(client.info("server")["run_id"] == run_id)

    wait_until(reaches_primary, "the clients' address leads to the primary")


def _wait_for_replica(deployment: Deployment) -> Server:
    replica = deployment.replica
    assert replica is not None
    primary = deployment.primaries[0]
    wait_until(lambda: (primary.info("slave0") or {}).get("state") == "online", "the replica connects")
    wait_until(lambda: replica.info("master_link_status") == "up", "the replica has the data")
    return replica


@dataclass(frozen=True)
class Restart(Incident):
    keeps_data: bool
    subject = "process"

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            self._restart(deployment)

    def _restart(self, deployment: Deployment) -> None:
        server = deployment.primaries[0]
        run_id = server.info("run_id")
        # An earlier event may have changed the password, the role or the memory limit.
        server.admin.config_rewrite()

        start = time.monotonic()
        if self.keeps_data:
            server.admin.shutdown(save=True)
            server.process.wait()
        else:
            server.kill()
            server.snapshot.unlink(missing_ok=True)
            deployment.history.losses.append(DataLoss(Interval(start, time.monotonic())))

        time.sleep(DOWNTIME)
        server.start()
        _wait_for_endpoint(deployment)
        deployment.history.outages.append(Interval(start, time.monotonic()))

        require(server.info("run_id") != run_id, "the run ID changes")
        has_loaded_keys = bool(server.info("rdb_last_load_keys_loaded"))
        if self.keeps_data:
            require(has_loaded_keys or deployment.history.losses, "a clean restart loads keys, except after a flush")
        else:
            require(not has_loaded_keys, "the server restarts empty")


@dataclass(frozen=True)
class Failover(Incident):
    routing: Routing
    #: Whether the old primary is demoted. Otherwise it is killed.
    is_planned: bool
    subject = "role"

    def declare(self, needs: Needs) -> None:
        needs.routing = self.routing

    def prepare(self, deployment: Deployment) -> None:
        _wait_for_replica(deployment)
        _wait_for_endpoint(deployment)

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            self._promote_replica(deployment)

    def _promote_replica(self, deployment: Deployment) -> None:
        old = deployment.primaries[0]
        new = _wait_for_replica(deployment)

        start = time.monotonic()
        if self.is_planned:
            old.admin.execute_command("FAILOVER")
            wait_until(lambda: old.info("role") == "slave", "the old primary is demoted")
        else:
            old.kill()
            crash = Interval(start, time.monotonic())
            time.sleep(DOWNTIME)
            deployment.history.losses.append(DataLoss(crash, new.lock_names()))
            new.admin.replicaof("NO", "ONE")
        wait_until(lambda: new.info("role") == "master", "the replica is promoted")

        deployment.primaries[0] = new
        deployment.replica = old if self.is_planned else None
        if deployment.dns:
            deployment.dns.point_to(new.address[0])
        _wait_for_endpoint(deployment)
        deployment.history.outages.append(Interval(start, time.monotonic()))


@dataclass(frozen=True)
class ProxyRestart(Incident):
    stop_signal: signal.Signals
    subject = "proxy"

    def cause(self, deployment: Deployment) -> None:
        proxy = deployment.proxy
        proxy.process.require_running()

        start = time.monotonic()
        proxy.process.send_signal(self.stop_signal)
        wait_until(lambda: proxy.process.poll() is not None, "the proxy exits")
        proxy.start()
        deployment.history.outages.append(Interval(start, time.monotonic()))
