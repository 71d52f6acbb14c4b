"""The table of ways to call the proxies."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from harness import REPO, inherited_variables, require, run

from .callers import Caller, Commands, Driver
from .deployment import GRPC_PORT, JSON_PORT, Deployment


@dataclass(frozen=True)
class Way:
    name: str
    caller: Caller
    is_balanced: bool = False


class Programs:
    """The driver of each client library, and one with the manual's gRPC channel."""

    def __init__(self, directory: Path) -> None:
        """Builds the drivers, unless the conformance tests already have. `directory` gets the stub."""
        rust = os.environ.get("RUST_DRIVER", "")
        require(rust, "RUST_DRIVER names the test binary `clients`")

        outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
        run(sys.executable, "-m", "grpc_tools.protoc", "-I", REPO / "proto/redlock/v1", *outputs, "lock.proto")

        quick_jvm = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        self._commands: dict[str, list[object]] = {
            "rust": [Path(rust).resolve(), "--quiet", "--nocapture", "--ignored", "--exact", "conformance::program"],
            "python": [sys.executable, "-m", "redlockd.conformance"],
            "node": ["node", REPO / "clients/node/conformance.js"],
            "go": [_build("go")],
            "java": ["java", *quick_jvm, "-cp", _build("java"), "redlockd.conformance.Main"],
            "stub": [sys.executable, Path(__file__).with_name("stub_driver.py")],
        }
        self._env = {
            "PYTHONPATH": os.pathsep.join(map(str, [REPO / "clients/python", REPO / "tests", directory])),
            "PYTHONPYCACHEPREFIX": str(REPO / "target/pycache"),
        }

    def start_ways(self, deployment: Deployment) -> list[Way]:
        host = deployment.client_host

        def start(name: str, program: str, servers: str) -> Driver:
            return Driver(host, name, self._commands[program], self._env | {"REDLOCKD_SERVER": servers})

        proxies = ",".join(f"http://{proxy.hostname}:{GRPC_PORT}" for proxy in deployment.proxy_hosts)
        ways = [Way(program, start(program, program, proxies)) for program in self._commands]
        ways.append(Way("commands", Commands(host, "commands", proxies)))

        for balancer in deployment.balancers:
            json, grpc = f"{balancer.name}-python", f"{balancer.name}-commands"
            ways.append(Way(json, start(json, "python", f"http://{balancer.address}:{JSON_PORT}"), is_balanced=True))
            ways.append(Way(grpc, Commands(host, grpc, f"http://{balancer.address}:{GRPC_PORT}"), is_balanced=True))
        return ways


def quiet_ways(deployment: Deployment) -> list[Way]:
    """Returns the ways whose jobs are the only traffic of their load balancer."""
    host = deployment.client_host
    return [
        Way(balancer.name, Commands(host, balancer.name, f"http://{balancer.address}:{GRPC_PORT}"), is_balanced=True)
        for balancer in deployment.quiet_balancers
    ]


def _build(client: str) -> str:
    """Returns the path or the class path of a client's driver."""
    return run(REPO / "clients" / client / "build-conformance", env=inherited_variables()).splitlines()[-1]
