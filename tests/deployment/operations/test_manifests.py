"""Checks the kustomize manifests, and imitates a restart of the Compose demonstration."""

from harness import PATIENT, Redis, SandboxTest, start_proxy

from . import manifests


class Manifests(SandboxTest):
    def test_the_small_overlay_uses_only_its_own_names_and_labels(self) -> None:
        for document in manifests.kustomize(manifests.SMALL):
            self.assertRegex(document["metadata"]["name"], "^redlockd")
            if spec := document.get("spec"):
                selector = spec.get("podSelector") or spec["selector"]
                self.assertRegex(selector.get("matchLabels", selector)["app.kubernetes.io/name"], "^redlockd")

    def test_the_proxies_may_connect_to_redis_sentinel_and_a_trace_collector(self) -> None:
        policy = manifests.only("NetworkPolicy", manifests.kustomize(manifests.BASE))
        ports = {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}
        self.assertLessEqual({6379, 26379, 4317}, ports)

    def test_the_readiness_probes_accept_a_full_server(self) -> None:
        for folder in (manifests.BASE, manifests.SMALL):
            (container,) = manifests.proxy_pod(manifests.kustomize(folder))["spec"]["containers"]
            self.assertEqual(container["readinessProbe"]["httpGet"]["path"], "/readyz?exclude=full&exclude=counter")

    def test_only_the_manifest_with_a_certificate_declares_tls(self) -> None:
        service = manifests.only("Service", manifests.kustomize(manifests.BASE))
        self.assertEqual(service["spec"]["ports"][0]["appProtocol"], "tls")
        self.assertNotIn("appProtocol", str(manifests.kustomize(manifests.SMALL)))

    def test_compose_grants_higher_tokens_after_all_its_processes_restart(self) -> None:
        services = manifests.compose_services()
        names = services["proxy-1"]["depends_on"]
        servers = [Redis(self.sandbox, *services[name]["command"][1:], name=name) for name in names]
        env = services["proxy-1"]["environment"]
        for server in servers:
            env = {key: value.replace(f"redis://{server.name}:6379", server.url) for key, value in env.items()}

        def acquire_and_shut_down(lock: str) -> int:
            proxy = start_proxy(self.sandbox, "serve", "--fencing-timeout", "20s", *PATIENT, env=env)
            grant = proxy.call("Acquire", name=lock, ttl="200s", wait="60s")["granted"]

            for process in [proxy.process, *(server.process for server in servers)]:
                process.terminate()
                process.wait()
            return int(grant["fencingToken"])

        before = acquire_and_shut_down("before")
        for server in servers:
            server.start()
        self.assertLess(before, acquire_and_shut_down("after"))
