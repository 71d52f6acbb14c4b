"""Starts proxies with the arguments and files that the Helm chart renders."""

import hashlib
import json
import shutil
from urllib.parse import quote

import yaml

from harness import (
    BINARY,
    PATIENT,
    CommandError,
    Proxy,
    Redis,
    SandboxTest,
    create_certificate,
    run,
    start_proxy,
    wait_until,
)

from . import manifests
from .manifests import Document, documented_values, kustomize, mount_config, only, proxy_pod, render_chart


class Chart(SandboxTest):
    def bootstrap_and_serve(self, arguments: list[str], env: dict[str, str] | None = None) -> Proxy:
        run(BINARY, "bootstrap", *arguments[1:], *PATIENT, env=env)
        return start_proxy(self.sandbox, *arguments, *PATIENT, env=env)

    def assert_probes_succeed(self, documents: list[Document], proxy: Proxy) -> None:
        (container,) = proxy_pod(documents)["spec"]["containers"]
        for probe in ["livenessProbe", "readinessProbe"]:
            self.assertTrue(proxy.get(container[probe]["httpGet"]["path"]))

    def test_three_servers_grant_a_lock_after_the_bootstrap(self) -> None:
        urls = [Redis(self.sandbox).url for _ in range(3)]
        config = {"threads": 2, "limits": {"max_inflight": 1_000_000}, "nodes": {"key_prefix": 'a"&b:'}}
        documents = render_chart(redis={"urls": urls}, config=config)

        proxy = self.bootstrap_and_serve(mount_config(documents, {}, self.directory))
        self.assertIn("granted", proxy.call("Acquire", name="job", ttl="200s"))
        self.assert_probes_succeed(documents, proxy)

    def test_one_server_grants_a_lock_with_a_password_tls_and_a_token(self) -> None:
        redis = Redis(self.sandbox, "--requirepass", "example")
        certificate, key = create_certificate(self.directory)
        token = self.directory / "token"
        token.write_text("rlt_example")
        digest = hashlib.sha256(token.read_bytes()).hexdigest()
        secrets = {
            "redis": {"redis-password": "example"},
            "certificate": {"tls.crt": certificate.read_text(), "tls.key": key.read_text()},
            "access": {"access.toml": f'[jobs]\ntokens = ["sha256:{digest}"]\nlock = ["*"]\n'},
        }

        password = {"name": "redis", "key": "redis-password"}
        documents = render_chart(redis={"urls": [redis.url], "passwordSecret": password}, **manifests.SECURE_VALUES)
        proxy = self.bootstrap_and_serve(mount_config(documents, secrets, self.directory))
        self.assert_probes_succeed(documents, proxy)

        acquire = [BINARY, "acquire", "job", "--server", f"https://127.0.0.1:{proxy.port}", "--ca-file", certificate]
        self.assertRaisesRegex(CommandError, "UNAUTHENTICATED", run, *acquire)
        self.assertTrue(run(*acquire, "--token-file", token).startswith("granted"))

    def test_each_node_has_its_own_password_from_a_secret(self) -> None:
        documents = render_chart(redis={}, **documented_values("A password for each node"))
        (variable,) = proxy_pod(documents)["spec"]["containers"][0]["env"]
        self.assertIn("secretKeyRef", variable["valueFrom"])

        ports = {password: Redis(self.sandbox, "--requirepass", password).port for password in ("one", "two", "three")}
        urls = ",".join(f"redis://:{password}@127.0.0.1:{port}" for password, port in ports.items())
        proxy = self.bootstrap_and_serve(mount_config(documents, {}, self.directory), {variable["name"]: urls})
        self.assertIn("granted", proxy.call("Acquire", name="job", ttl="200s"))

    def test_the_sidecar_shares_the_token_file_and_has_an_account(self) -> None:
        values = documented_values("Expiring tokens")
        documents = render_chart(**values)
        pod = proxy_pod(documents)["spec"]

        (mount,) = pod["initContainers"][0]["volumeMounts"]
        self.assertIn(mount, pod["containers"][0]["volumeMounts"])
        self.assertEqual([volume["name"] for volume in pod["volumes"]], ["config", mount["name"]])
        config = only("ConfigMap", documents)["data"]["redlockd.toml"]
        self.assertIn(f'nodes.password_file = "{mount["mountPath"]}/', config)

        account = only("ServiceAccount", documents)["metadata"]
        self.assertEqual(account["name"], pod["serviceAccountName"])
        self.assertEqual(account["annotations"], values["serviceAccount"]["annotations"])

    def test_a_lease_outlasts_the_tokens_in_the_urls_of_a_sidecars_file(self) -> None:
        nodes = [Redis(self.sandbox) for _ in range(3)]
        file = self.directory / "sidecar.toml"
        arguments = mount_config(render_chart(redis={}, configFile=str(file)), {}, self.directory)
        settings = (self.directory / "volume/redlockd.toml").read_text()

        def issue_tokens(signature: str) -> None:
            urls = []
            for node in nodes:
                token = f"cache-{node.port}/?Action=connect&Credential=a%2Fb&Signature={signature}"
                node.command("ACL", "SETUSER", "proxy", "on", "resetpass", f">{token}", "~*", "&*", "+@all")
                urls.append(f"redis://proxy:{quote(token, safe='')}@127.0.0.1:{node.port}")

            staged = file.with_suffix(".new")
            staged.write_text(f"{settings}nodes.urls = {json.dumps(urls)}\n")
            staged.replace(file)

        issue_tokens("first")
        proxy = self.bootstrap_and_serve(arguments)
        lock_id = proxy.call("Acquire", name="job", ttl="200s")["granted"]["lockId"]

        issue_tokens("second")
        for node in nodes:
            self.assertGreater(int(node.command("CLIENT", "KILL", "USER", "proxy")), 0)
        wait_until(lambda: "renewed" in proxy.call("Renew", lockId=lock_id, ttl="200s"), "a renewal succeeds")

    def test_the_defaults_keep_the_policy_and_the_maximum_ttl(self) -> None:
        def config(**values: object) -> str:
            return str(only("ConfigMap", render_chart(**values))["data"]["redlockd.toml"])

        self.assertNotRegex(config(), "on_data_loss|max_ttl")
        self.assertIn('on_data_loss = "resume"', config(redis={"urls": ["redis://cache"], "onDataLoss": "resume"}))

    def test_the_network_policy_admits_the_same_callers_as_the_overlay(self) -> None:
        # An upgrade with --reuse-values lacks the key.
        for documents in (render_chart(), render_chart(networkPolicy=None)):
            self.assertNotIn("NetworkPolicy", [document["kind"] for document in documents])

        documents = render_chart(**documented_values("Network policy"))
        policy = only("NetworkPolicy", documents)["spec"]
        overlay = [document for document in kustomize(manifests.SMALL) if document["metadata"]["name"] == "redlockd"]
        self.assertEqual(policy["ingress"], only("NetworkPolicy", overlay)["spec"]["ingress"])
        self.assertEqual(policy["podSelector"]["matchLabels"], proxy_pod(documents)["metadata"]["labels"])
        self.assertEqual(policy["policyTypes"], ["Ingress"])

    def test_the_platform_may_assign_the_ids(self) -> None:
        default = proxy_pod(render_chart())["spec"]
        self.assertEqual(default["securityContext"]["runAsUser"], 10001)
        self.assertIs(default["automountServiceAccountToken"], False)

        pod = proxy_pod(render_chart(**documented_values("OpenShift")))["spec"]
        self.assertEqual(pod["securityContext"], {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}})

    def test_other_values_reach_the_pod(self) -> None:
        sidecar = {"name": "agent", "image": "registry.example/agent"}
        source = {"secretRef": {"name": "settings"}}
        documents = render_chart(
            extraContainers=[sidecar],
            envFrom=[source],
            securityContext={"runAsUser": 1_000_650_000},
            serviceAccount={"name": "existing", "automount": True},
        )
        pod = proxy_pod(documents)["spec"]

        proxy, extra = pod["containers"]
        self.assertEqual(extra, sidecar)
        self.assertEqual(proxy["envFrom"], [source])
        self.assertEqual(proxy["securityContext"]["runAsUser"], 1_000_650_000)
        self.assertTrue(proxy["securityContext"]["readOnlyRootFilesystem"])

        self.assertEqual(pod["serviceAccountName"], "existing")
        self.assertTrue(pod["automountServiceAccountToken"])
        self.assertNotIn("ServiceAccount", [document["kind"] for document in documents])

    def test_the_readiness_probe_is_merged_into_the_default(self) -> None:
        def probe(**values: object) -> object:
            return proxy_pod(render_chart(**values))["spec"]["containers"][0]["readinessProbe"]

        timing = {"periodSeconds": 2, "timeoutSeconds": 2}
        get = {"path": "/readyz?exclude=full&exclude=counter", "port": "metrics", "scheme": "HTTP"}
        # An upgrade with --reuse-values can lack these keys.
        self.assertEqual(probe(readinessProbe=None, topologySpreadConstraints=None), timing | {"httpGet": get})

        self.assertEqual(
            probe(
                readinessProbe={"httpGet": {"path": "/livez"}, "periodSeconds": 5}, config={"tls": {"metrics": True}}
            ),
            timing | {"httpGet": get | {"path": "/livez", "scheme": "HTTPS"}, "periodSeconds": 5},
        )
        self.assertEqual(probe(readinessProbe={"grpc": {"port": 50051}}), timing | {"grpc": {"port": 50051}})

    def test_scheduling_values_reach_the_pod(self) -> None:
        affinity = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]}}
        zones = {"topologyKey": "topology.kubernetes.io/zone", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
        pod = proxy_pod(render_chart(affinity=affinity, priorityClassName="locks", topologySpreadConstraints=[zones]))
        self.assertEqual(pod["spec"]["affinity"], affinity)
        self.assertEqual(pod["spec"]["priorityClassName"], "locks")

        added, default = pod["spec"]["topologySpreadConstraints"]
        self.assertEqual(default["labelSelector"], {"matchLabels": pod["metadata"]["labels"]})
        self.assertEqual(added, zones | {"labelSelector": default["labelSelector"]})

        machines = default | {"maxSkew": 2, "labelSelector": {"matchLabels": {"team": "shop"}}}
        pod = proxy_pod(render_chart(topologySpreadConstraints=[machines]))
        self.assertEqual(pod["spec"]["topologySpreadConstraints"], [machines])

    def test_the_image_may_have_a_numeric_tag_and_a_digest(self) -> None:
        digest = "sha256:" + "ab" * 32
        documents = render_chart(
            image={"repository": "registry.example:5000/redlockd", "tag": 20260131, "digest": digest}
        )
        (container,) = proxy_pod(documents)["spec"]["containers"]
        self.assertEqual(container["image"], f"registry.example:5000/redlockd:20260131@{digest}")

    def test_only_a_tls_port_declares_tls(self) -> None:
        def protocol(documents: list[Document]) -> object:
            return only("Service", documents)["spec"]["ports"][0].get("appProtocol")

        self.assertIsNone(protocol(render_chart()))
        self.assertEqual(protocol(render_chart(**manifests.SECURE_VALUES)), "tls")
        self.assertEqual(protocol(render_chart(config={"tls": {"cert_file": "/run/tls/tls.crt"}})), "tls")

    def test_monitoring_selects_the_pods_and_has_the_shipped_rules(self) -> None:
        documents = render_chart(**manifests.MONITORING_VALUES)
        self.assertEqual(only("PrometheusRule", documents)["spec"], yaml.safe_load(manifests.RULES.read_text()))
        self.assertEqual(only("PodMonitor", documents)["metadata"]["labels"]["release"], "prometheus")

        labels = proxy_pod(documents)["metadata"]["labels"]
        self.assertEqual(only("Service", documents)["spec"]["selector"], labels)
        for kind in ["PodMonitor", "PodDisruptionBudget"]:
            self.assertEqual(only(kind, documents)["spec"]["selector"]["matchLabels"], labels)

    def test_the_alerts_link_to_the_given_runbook(self) -> None:
        page = "https://git.example/redlockd/runbook.md"
        documents = render_chart(prometheusRule={"enabled": True, "runbookUrl": page})

        rules = [rule for group in only("PrometheusRule", documents)["spec"]["groups"] for rule in group["rules"]]
        links = {rule["alert"]: rule["annotations"]["runbook_url"] for rule in rules}
        self.assertIn("RedlockNoQuorum", links)
        self.assertEqual(links, {alert: f"{page}#{alert.lower()}" for alert in links})

    def test_a_copy_of_the_folder_renders(self) -> None:
        copy = shutil.copytree(manifests.CHART, self.directory / "chart", symlinks=True)

        self.assertEqual(render_chart(copy, **manifests.MONITORING_VALUES), render_chart(**manifests.MONITORING_VALUES))

    def test_the_alerts_are_a_copy_of_the_shipped_rules(self) -> None:
        is_equal = (manifests.CHART / "alerts.yml").read_text() == manifests.RULES.read_text()

        self.assertTrue(is_equal, "run: cp deploy/prometheus/alerts.yml deploy/helm/redlockd/")

    def test_the_default_image_is_the_current_version(self) -> None:
        version = run(BINARY, "--version").split()[1]
        (container,) = proxy_pod(render_chart())["spec"]["containers"]
        self.assertEqual(container["image"], f"registry.example/redlockd:{version}")

    def test_mistakes_are_rejected(self) -> None:
        mistakes: dict[str, Document] = {
            "redis.urls is empty": {"redis": {}},
            "image.repository is empty": {"image": {}},
            "has a password": {"redis": {"urls": ["redis://:example@redis.example"]}},
            "nodes.password has": {"config": {"nodes": {"password": "example"}}},
            "fencing.url has": {"config": {"fencing": {"url": "redis://:example@redis.example"}}},
            "no scheme": {"redis": {"urls": ["redis.example:6379"]}},
            "fixed ports": {"config": {"listen": "0.0.0.0:6000"}},
            "config.metrics_listen is": {"config": {"metrics_listen": "[::1]:9464"}},
            "ends with a tag": {"image": {"repository": "registry.example/redlockd:1"}},
            "digest": {"image": {"repository": "registry.example/redlockd", "digest": "abc"}},
            "--reuse-values": {"serviceAccount": None},
            "onDataLoss": {"redis": {"onDataLoss": "continue"}},
            "acessSecret": {"acessSecret": {"name": "access"}},
        }
        for message, values in mistakes.items():
            self.assertRaisesRegex(CommandError, message, render_chart, **values)
