"""Commands that an administrator sends to a running Redis."""

import time

import redis

from harness import CheckFailed, require

from .deployment import Deployment, Needs
from .event import Incident
from .history import DataLoss, Interval
from .server import Server, wait_until

OLD_PASSWORD = "old-password"
NEW_PASSWORD = "new-password"
#: The seconds for which both passwords are valid.
ROTATION_DURATION = 3.0


def _kill_clients(server: Server) -> None:
    wait_until(lambda: server.admin.client_kill_filter(user="default") > 0, "CLIENT KILL closes connections")


class ScriptFlush(Incident):
    subject = "scripts"

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            for server in deployment.primaries:
                marker = server.admin.script_load("return 'marker'")
                server.admin.script_flush()
                require(server.admin.script_exists(marker) == [False], "SCRIPT FLUSH removes a script")


class ClientKill(Incident):
    subject = "connections"
    is_disruptive = True

    def cause(self, deployment: Deployment) -> None:
        for _ in range(3):
            with deployment.control:
                for server in deployment.primaries:
                    _kill_clients(server)
            time.sleep(1)


class FlushAll(Incident):
    subject = "keys"

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            admin = deployment.primaries[0].admin
            start = time.monotonic()
            admin.flushall()
            flush = Interval(start, time.monotonic())
            require(admin.info("commandstats")["cmdstat_flushall"]["calls"], "the statistics show FLUSHALL")

        deployment.history.outages.append(flush)
        deployment.history.losses.append(DataLoss(flush))


class PasswordRotation(Incident):
    """The rotation in docs/operations.md, after which every client must log in again."""

    subject = "password"
    is_disruptive = True

    def declare(self, needs: Needs) -> None:
        needs.password = OLD_PASSWORD

    def cause(self, deployment: Deployment) -> None:
        with deployment.control:
            for server in deployment.running_servers():
                server.admin.execute_command("ACL", "SETUSER", "default", f">{NEW_PASSWORD}")

        staged = deployment.password_file.with_suffix(".new")
        staged.write_text(NEW_PASSWORD)
        staged.replace(deployment.password_file)
        time.sleep(ROTATION_DURATION)

        with deployment.control:
            self._remove_old_password(deployment)

    def _remove_old_password(self, deployment: Deployment) -> None:
        for server in deployment.running_servers():
            server.admin.execute_command("ACL", "SETUSER", "default", f"<{OLD_PASSWORD}")
        for server in deployment.primaries:
            _kill_clients(server)
            try:
                server.admin.auth(OLD_PASSWORD, "default")
            except redis.AuthenticationError:
                continue
            raise CheckFailed("expected that Redis rejects the old password")
