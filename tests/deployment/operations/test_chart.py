"""Starts proxies with the arguments and files that the Helm chart renders."""

import hashlib

import yaml

from . import manifests
from .manifests import Document, only, proxy_pod, render_chart
from .sandbox import BINARY, CommandError, Proxy, Sandbox, run


class Chart(Sandbox):
    def mount(self, documents: list[Document], secrets: dict[str, dict[str, str]]) -> list[str]:
        """Writes the pod's volume to a directory, and returns the arguments with that path."""
        pod = proxy_pod(documents)["spec"]
        (container,) = pod["containers"]
        (mount,) = container["volumeMounts"]
        config_source, *secret_sources = pod["volumes"][0]["projected"]["sources"]
        volume = self.directory / "volume"
        volume.mkdir()

        config_map = only("ConfigMap", documents)
        self.assertEqual(config_source["configMap"]["name"], config_map["metadata"]["name"])
        for name, text in config_map["data"].items():
            (volume / name).write_text(text.replace(mount["mountPath"], str(volume)))

        for source in secret_sources:
            for item in source["secret"]["items"]:
                (volume / item["path"]).write_text(secrets[source["secret"]["name"]][item["key"]])
        return [argument.replace(mount["mountPath"], str(volume)) for argument in container["args"]]

    def assert_probes_succeed(self, documents: list[Document], proxy: Proxy) -> None:
        (container,) = proxy_pod(documents)["spec"]["containers"]
        for probe in ["livenessProbe", "readinessProbe"]:
            self.assertTrue(proxy.get(container[probe]["httpGet"]["path"]))

    def test_three_servers_grant_a_lock_after_the_bootstrap(self) -> None:
        urls = [self.start_redis().url for _ in range(3)]
        config = {"threads": 2, "limits": {"max_inflight": 1_000_000}, "nodes": {"key_prefix": 'a"&b:'}}
        documents = render_chart(redis={"urls": urls}, config=config)
        arguments = self.mount(documents, {})

        run(BINARY, "bootstrap", *arguments[1:])
        proxy = self.start_proxy(*arguments)
        self.assertIn("granted", proxy.call("Acquire", name="job", ttl="200s"))
        self.assert_probes_succeed(documents, proxy)

    def test_one_server_grants_a_lock_with_a_password_tls_and_a_token(self) -> None:
        redis = self.start_redis("--requirepass", "example")
        certificate, key = self.create_certificate()
        token = self.directory / "token"
        token.write_text("rlt_example")
        digest = hashlib.sha256(token.read_bytes()).hexdigest()
        secrets = {
            "redis": {"redis-password": "example"},
            "certificate": {"tls.crt": certificate.read_text(), "tls.key": key.read_text()},
            "access": {"access.toml": f'[jobs]\ntokens = ["sha256:{digest}"]\nlock = ["*"]\n'},
        }

        password = {"name": "redis", "key": "redis-password"}
        values = {"urls": [redis.url], "onDataLoss": "resume", "passwordSecret": password}
        documents = render_chart(redis=values, **manifests.SECURE_VALUES)
        proxy = self.start_proxy(*self.mount(documents, secrets))
        self.assert_probes_succeed(documents, proxy)

        acquire = [BINARY, "acquire", "job", "--server", f"https://127.0.0.1:{proxy.port}", "--ca-file", certificate]
        self.assertRaisesRegex(CommandError, "UNAUTHENTICATED", run, *acquire)
        self.assertTrue(run(*acquire, "--token-file", token).startswith("granted"))

    def test_monitoring_selects_the_pods_and_has_the_shipped_rules(self) -> None:
        documents = render_chart(**manifests.MONITORING_VALUES)
        self.assertEqual(only("PrometheusRule", documents)["spec"], yaml.safe_load(manifests.RULES.read_text()))
        self.assertEqual(only("PodMonitor", documents)["metadata"]["labels"]["release"], "prometheus")

        labels = proxy_pod(documents)["metadata"]["labels"]
        self.assertEqual(only("Service", documents)["spec"]["selector"], labels)
        for kind in ["PodMonitor", "PodDisruptionBudget"]:
            self.assertEqual(only(kind, documents)["spec"]["selector"]["matchLabels"], labels)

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
            "ends with a tag": {"image": {"repository": "registry.example/redlockd:1"}},
            "onDataLoss": {"redis": {"onDataLoss": "continue"}},
            "acessSecret": {"acessSecret": {"name": "access"}},
        }
        for message, values in mistakes.items():
            self.assertRaisesRegex(CommandError, message, render_chart, **values)
