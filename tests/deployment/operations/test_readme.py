"""Runs the README's deployment and its uses, with this sandbox's addresses in their text."""

import os
import re
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

from harness import (
    LOCALHOST,
    PATIENT,
    REPO,
    Proxy,
    Redis,
    SandboxTest,
    redis_cluster,
    require,
    run,
    start_proxy,
)

#: The README's addresses. None may remain in a command, because it could lead to a real server.
DOCUMENTED_ADDRESS = r"redis-\d|//fence|127\.0\.0\.1:(50051|9464)\b"
SHORT_LOAD = "--clients 2 --duration 2s --warm-up 0s"


def code_blocks(heading: str) -> list[str]:
    """Returns the code blocks between a heading of the README and the next one."""
    section = (REPO / "README.md").read_text().partition(f"# {heading}\n")[2].partition("\n##")[0]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)


def localize(code: str, addresses: Mapping[str, str]) -> str:
    for documented, actual in addresses.items():
        code = code.replace(documented, actual)
    require(not re.search(DOCUMENTED_ADDRESS, code), f"every address is replaced in {code}")
    return code


class Readme(SandboxTest):
    def shell(self, script: str) -> str:
        path = [str(self.sandbox.binary.parent), str(Path(sys.executable).parent), os.environ["PATH"]]
        return run("sh", "-ec", script, env={"PATH": os.pathsep.join(path)}, cwd=self.directory)

    def deploy(self, script: str) -> Proxy:
        """Runs a script that ends with `redlockd serve`. The harness runs that command, so that it can stop it."""
        preparation, _ = script.split("redlockd serve")
        variables = dict(re.findall(r"^(REDLOCKD_\w+)=(.*)$", self.shell(preparation + "env"), re.MULTILINE))
        return start_proxy(self.sandbox, "serve", *PATIENT, "--fencing-timeout", "20s", env=variables)

    def test_a_deployment_with_a_counter_server_is_called_scraped_and_loaded(self) -> None:
        servers = {f"redis://{host}": Redis(self.sandbox).url for host in ("redis-1", "redis-2", "redis-3", "fence")}
        (deployment,) = code_blocks("Use your own Redis")
        proxy = self.deploy(localize(deployment, servers))
        self.assertEqual(len(proxy.values("redlock_node_up")), len(servers))
        addresses = {"127.0.0.1:50051": proxy.address, "127.0.0.1:9464": proxy.status_url.removeprefix("http://")}

        (commands,) = code_blocks("Call it with gRPC")
        (self.directory / "proto").symlink_to(REPO / "proto")
        shutil.copytree(REPO / "examples/python", self.directory / "examples/python")
        # This test's virtual environment replaces the one that the first line creates.
        _, commands = commands.split("pip install grpcio-tools\n")
        output = self.shell(f"export REDLOCKD_SERVER={proxy.url}\n{commands.strip()} --steps 1")
        self.assertRegex(output, r"^step 1 of 1 with fencing token [1-9]\d*\ndone$")

        (program,) = code_blocks("Call it with a library")
        (self.directory / "program.py").write_text(localize(program, addresses))
        output = self.shell(f"PYTHONPATH='{REPO}/clients/python' python -B program.py")
        self.assertRegex(output, r"^working with token [1-9]\d*$")
        self.assertIn("free", proxy.call("Get", name="orders/46"))

        (scrape,) = code_blocks("Scrape it")
        self.assertIn('outcome="granted"} 2\n', self.shell(localize(scrape, addresses)))

        self.assert_load_test_passes("--server", addresses)

    def test_a_redis_cluster_is_loaded(self) -> None:
        setup = redis_cluster(self.sandbox, *PATIENT)
        setup.proxy.process.stop()

        seed = f"{LOCALHOST}:{setup.nodes[0].port}"
        self.assert_load_test_passes("--cluster", {"redis-1:6379": seed, "redis-1": LOCALHOST}, "--", *PATIENT)

    def assert_load_test_passes(self, flag: str, addresses: Mapping[str, str], *more_flags: str) -> None:
        (commands,) = code_blocks("Load-test it")
        (command,) = (line for line in commands.splitlines() if flag in line)

        report = self.shell(" ".join([localize(command, addresses), SHORT_LOAD, *more_flags]))
        self.assertRegex(report, r"Checked: [1-9][\d,]* grants .*\n- 0 grants overlapped")
