"""Runs the manual's recipes for containers. Each proxy has its own network, so its callers are not local."""

import re
import shlex
from collections.abc import Mapping
from functools import partial
from itertools import pairwise

import yaml

from harness import (
    BINARY,
    PATIENT,
    REPO,
    Network,
    Redis,
    SandboxTest,
    code_block,
    create_certificate,
    execute,
    get,
    require_namespaces,
    run,
    wait_until,
)

from . import manifests
from .manifests import kustomize, mount_config, only

DEPLOYMENT = "docs/deployment.md"
KUBERNETES = "deploy/kubernetes/README.md"
PASSWORD = "example"
#: The flags of "Enabling persistence", and of a server with a password.
DURABLE_SERVER = ("--appendonly", "yes", "--appendfsync", "always", "--requirepass", PASSWORD)
EXIT_DENIED = 77


def commands(block: str) -> list[list[str]]:
    """Returns the words of each command in a shell block."""
    lines = block.replace("\\\n", " ").splitlines()
    return [words for line in lines if (words := shlex.split(line, comments=True))]


def values_of(flag: str, words: list[str]) -> list[str]:
    return [value for word, value in pairwise(words) if word == flag]


def arguments_of(words: list[str]) -> list[str]:
    """Returns the arguments of `redlockd` in a command such as `kubectl exec`."""
    return words[words.index("redlockd") + 1 :]


class Recipes(SandboxTest):
    def setUp(self) -> None:
        require_namespaces()
        network = Network(self.sandbox)
        self.container = network.add_host("container")
        self.caller = network.add_host("caller")
        #: The container's variables, which `exec` also has.
        self.variables: Mapping[str, str] = {}

    def start_redis(self, *flags: object) -> Redis:
        return self.container.start_thread(partial(Redis, self.container, *flags)).result()

    def start_proxy(self, arguments: list[str]) -> None:
        self.container.spawn("proxy", [BINARY, *arguments, *PATIENT], self.variables)
        wait_until(partial(self.fetch, "/livez"), "the proxy listens")

    def fetch(self, path: str) -> str:
        """Gets a path of the metrics port from the caller's host."""
        return self.caller.start_thread(partial(get, f"http://{self.container.address}:9464{path}")).result()

    def run_inside(self, *arguments: object, exit_code: int = 0) -> str:
        return run(*self.container.command(BINARY, *arguments), env=self.variables, exit_code=exit_code)

    def run_outside(self, *arguments: object, exit_code: int = 0) -> str:
        server = {"REDLOCKD_SERVER": f"http://{self.container.address}:50051"}
        return run(*self.caller.command(BINARY, *arguments), env=server, exit_code=exit_code)

    def crash(self, servers: list[Redis]) -> None:
        """Restarts all servers, and waits until `nodes` shows their quarantine."""
        for server in servers:
            server.kill()
        for server in servers:
            self.container.start_thread(server.start).result()

        wait_until(
            lambda: self.run_inside("nodes", "-o", "json").count('"state":"quarantined"') == len(servers),
            "every node is quarantined",
        )

    def assert_only_exec_operates(self, servers: list[Redis], operator_commands: list[list[str]]) -> None:
        """Checks the documented `end-quarantine` and `unhold` after a crash, and that a caller may run neither."""
        end_quarantine, unhold = map(arguments_of, operator_commands)
        wait_until(partial(self.fetch, "/readyz"), "the proxy is ready")
        self.run_outside("hold", "deploy", "--for", "1h")
        self.run_outside(*unhold, exit_code=EXIT_DENIED)

        self.crash(servers)
        self.run_outside(*end_quarantine, exit_code=EXIT_DENIED)
        self.run_inside(*end_quarantine)

        self.run_outside("acquire", "deploy", exit_code=1)
        self.run_inside(*unhold)
        self.run_outside("acquire", "deploy", "--wait", "60s")

    def assert_short_quarantine(self, redis: Redis) -> None:
        read_record = partial(redis.command, "-a", PASSWORD, "GET", "redlockd:member")
        self.assertIn(" max_ttl_ms=60000 ", self.container.start_thread(read_record).result())

    def test_docker(self) -> None:
        redis = self.start_redis(*DURABLE_SERVER)
        (self.directory / "redis.password").write_text(PASSWORD)
        recipe = code_block(DEPLOYMENT, "sh", "docker run").replace("redis://redis-1:6379", redis.url)
        _, start, bootstrap = commands(recipe.replace("/run/secrets", str(self.directory)))

        self.variables = dict(variable.split("=", 1) for variable in values_of("--env", start))
        self.start_proxy(start[start.index("serve") :])
        self.run_inside(*arguments_of(bootstrap))

        self.assert_short_quarantine(redis)
        self.assertTrue(self.fetch("/index.json"))
        self.assert_only_exec_operates([redis], commands(code_block(DEPLOYMENT, "sh", "exec proxy redlockd unhold")))

    def test_helm(self) -> None:
        redis = self.start_redis(*DURABLE_SERVER)
        recipe = code_block(DEPLOYMENT, "sh", "helm install").replace("redis://redis:6379", redis.url)
        _, install, bootstrap = commands(recipe.replace("/etc/redlockd", str(self.directory / "volume")))

        documents = list(yaml.safe_load_all(run("helm", "template", *install[2:], cwd=REPO)))
        self.assertIn(f"deployment/{only('Deployment', documents)['metadata']['name']}", bootstrap)
        self.start_proxy(mount_config(documents, {"locks-redis": {"password": PASSWORD}}, self.directory))
        self.run_inside(*arguments_of(bootstrap))

        self.assert_short_quarantine(redis)
        self.assertRaisesRegex(OSError, "status 403", self.fetch, "/index.json")
        self.assert_only_exec_operates([redis], commands(code_block(DEPLOYMENT, "sh", "-- redlockd unhold")))

    def test_the_small_overlay(self) -> None:
        documents = kustomize(manifests.SMALL)
        (redis,) = only("StatefulSet", documents)["spec"]["template"]["spec"]["containers"]
        servers = [self.start_redis(*redis["args"][1:]) for _ in range(3)]

        config = only("ConfigMap", documents)["data"]["redlockd.toml"]
        file = self.directory / "redlockd.toml"
        file.write_text(re.sub(r"redis://redlockd-redis-(\d)[^\"]*", lambda url: servers[int(url[1])].url, config))
        self.start_proxy(["serve", "--config", str(file)])
        self.run_inside("bootstrap", "--config", file)

        self.assert_only_exec_operates(servers, commands(code_block(KUBERNETES, "sh", "-- redlockd unhold")))

    def test_a_forwarded_port_with_tls_and_an_access_file(self) -> None:
        redis = self.start_redis(*DURABLE_SERVER)
        certificate, key = create_certificate(self.directory, "DNS:redlockd")
        token = execute(BINARY, "token", "oncall")
        (self.directory / "oncall.token").write_text(token.stdout)
        (self.directory / "ca.crt").write_text(certificate.read_text())
        identity = f'[oncall]\n{token.stderr.splitlines()[-1]}\nlock = ["*"]\nforce = ["*"]\noperate = true\n'
        secrets = {
            "redis": {"password": PASSWORD},
            "certificate": {"tls.crt": certificate.read_text(), "tls.key": key.read_text()},
            "access": {"access.toml": identity},
        }

        values = {"urls": [redis.url], "passwordSecret": {"name": "redis"}}
        arguments = mount_config(
            manifests.render_chart(redis=values, **manifests.SECURE_VALUES), secrets, self.directory
        )
        self.run_inside("bootstrap", *arguments[1:])
        self.start_proxy(arguments)
        wait_until(partial(self.fetch, "/readyz"), "the proxy is ready")

        # A forwarded connection arrives from inside the pod.
        _, *exports, end_quarantine, unhold = commands(code_block(KUBERNETES, "sh", "port-forward"))
        variables = dict(word.split("=", 1) for words in exports for word in words[1:])
        self.variables = {
            name: str(self.directory / value) if name.endswith("_FILE") else value for name, value in variables.items()
        }
        self.run_inside("hold", "deploy", "--for", "1h")
        self.crash([redis])
        self.run_inside(*arguments_of(end_quarantine))
        self.run_inside(*arguments_of(unhold))
        self.run_inside("acquire", "deploy", "--wait", "60s")

    def test_compose_serves_the_page_and_operator_commands_to_the_docker_host(self) -> None:
        services = manifests.compose_services()
        urls = {f"redis://{name}:6379": self.start_redis().url for name in services["proxy-1"]["depends_on"]}
        self.variables = {
            name: re.sub(r"redis://[^,]*", lambda url: urls[url[0]], value)
            for name, value in services["proxy-1"]["environment"].items()
        }
        self.start_proxy(["serve"])
        wait_until(partial(self.fetch, "/readyz"), "the proxy is ready")

        self.assertTrue(self.fetch("/index.json"))
        self.run_outside("hold", "deploy", "--for", "1h")
        self.run_outside("unhold", "deploy")
        self.run_outside("acquire", "deploy", "--wait", "60s")
