"""Starts the proxy of the chart and of each manifest with the documented IPv6 settings, in a network of its own."""

import re
from functools import partial
from pathlib import Path

from harness import (
    PATIENT,
    Host,
    Redis,
    SandboxTest,
    code_block,
    get,
    require_namespaces,
    run,
)

from . import manifests
from .manifests import Document, documented_values, kustomize, only, proxy_pod, render_chart

POD_ADDRESS = "fd00::1"


class Ipv6(SandboxTest):
    def setUp(self) -> None:
        require_namespaces()
        self.pod = Host(self.sandbox, "pod")
        self.pod.ip(f"address add {POD_ADDRESS} dev lo nodad")

    def test_the_chart_serves_the_pods_address(self) -> None:
        documents = render_chart(**documented_values("IPv6"))

        self.assert_serves(documents, only("ConfigMap", documents)["data"]["redlockd.toml"])

    def test_the_manifest_serves_the_pods_address(self) -> None:
        self.assert_edited_manifest_serves(manifests.BASE)

    def test_the_small_overlay_serves_the_pods_address(self) -> None:
        self.assert_edited_manifest_serves(manifests.SMALL)

    def assert_edited_manifest_serves(self, folder: Path) -> None:
        documents = kustomize(folder)
        # The tables name Secrets and servers that do not exist here.
        config = only("ConfigMap", documents)["data"]["redlockd.toml"].partition("\n[")[0]

        for line in code_block("deploy/kubernetes/README.md", "toml").splitlines():
            config, count = re.subn(rf"(?m)^{line.split()[0]} = .*", line, config)
            self.assertEqual(count, 1, line)
        self.assert_serves(documents, config)

    def assert_serves(self, documents: list[Document], config: str) -> None:
        """Checks the readiness probe and an acquire at the container's ports, in both address families."""
        (container,) = proxy_pod(documents)["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        probe = container["readinessProbe"]["httpGet"]
        file = self.directory / "redlockd.toml"
        file.write_text(config)

        def check() -> None:
            redis = Redis(self.pod, host="::1")
            flags = ["--config", file, "--nodes-urls", f"redis://[::1]:{redis.port}", *PATIENT]
            run(self.sandbox.binary, "bootstrap", *flags)
            proxy = self.pod.spawn("proxy", [self.sandbox.binary, "serve", *flags])

            for host in [f"[{POD_ADDRESS}]", "127.0.0.1"]:
                url = f"http://{host}:{ports[probe['port']]}{probe['path']}"
                proxy.wait_until(partial(get, url), f"{url} succeeds")
                run(self.sandbox.binary, "acquire", host, "--wait", "60s", "--server", f"http://{host}:{ports['grpc']}")

            # The documented `kubectl exec` uses the default address, which the listener sees as IPv4-mapped.
            run(self.sandbox.binary, "hold", "deploy", "--for", "1h")
            run(self.sandbox.binary, "unhold", "deploy")

        self.pod.start_thread(check).result()
