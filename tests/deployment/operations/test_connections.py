"""Runs the manual's examples for nginx and for a grpcio channel."""

import importlib
import os
import re
import shutil
import signal
from queue import SimpleQueue

import grpc
from network.deployment import NGINX_CONFIG

from harness import (
    BINARY,
    LOCALHOST,
    PATIENT,
    TIMEOUT,
    Proxy,
    SandboxTest,
    code_block,
    execute,
    one_server,
    run,
    start_proxy,
    three_servers,
    wait_until,
)

from .callers import documented_channel, generate_stub, ignore_http_proxies

DEPLOYMENT = "docs/deployment.md"
#: nginx's default for `client_max_body_size`, in bytes.
DEFAULT_BODY_LIMIT = 1 << 20
EXIT_DENIED = 77
#: A `GetRequest` for the name `job`.
GET_REQUEST = b"\n\x03job"


class Nginx(SandboxTest):
    def start_nginx(self, proxy: Proxy) -> str:
        """Starts nginx on the proxy's machine, and returns its address for gRPC."""
        addresses = {port: f"{LOCALHOST}:{self.sandbox.reserve_port()}" for port in ("8080", "50051")}
        example = re.sub(r"server [\d.]+:50051", f"server {proxy.address}", code_block(DEPLOYMENT, "nginx"))
        example = re.sub(r"listen (\d+)", lambda port: f"listen {addresses[port[1]]}", example)
        config = self.directory / "nginx.conf"
        config.write_text(NGINX_CONFIG.format(documented=example))

        program = shutil.which("nginx") or "/usr/sbin/nginx"
        nginx = self.sandbox.spawn("nginx", [program, "-e", "stderr", "-p", self.directory, "-c", config])
        nginx.wait_until(
            lambda: execute(BINARY, "whoami", "--server", addresses["50051"]).returncode == 0, "nginx works"
        )
        return addresses["50051"]

    def test_a_session_outlasts_the_default_limit_of_a_request(self) -> None:
        ignore_http_proxies(self.sandbox)
        generate_stub(self.directory)
        messages = importlib.import_module("redlock.v1.lock_pb2")
        services = importlib.import_module("redlock.v1.lock_pb2_grpc")
        address = self.start_nginx(one_server(self.sandbox, *PATIENT).proxy)

        requests: SimpleQueue[object] = SimpleQueue()
        self.addCleanup(requests.put, None)
        stub = services.LockServiceStub(self.sandbox.enter_context(grpc.insecure_channel(address)))
        responses = stub.Session(iter(requests.get, None), timeout=TIMEOUT)
        requests.put(messages.SessionRequest(seq=1, open={}))
        self.assertTrue(next(responses).HasField("opened"))

        # Invalid lock IDs fill the stream without any work in Redis.
        lock_id = "x" * 8192
        for seq in range(2, 2 * DEFAULT_BODY_LIMIT // len(lock_id)):
            requests.put(messages.SessionRequest(seq=seq, adopt={"lock_id": lock_id}))
            self.assertEqual(next(responses).acked_seq, seq)

    def test_the_access_file_keeps_the_callers_of_a_local_balancer_from_operating(self) -> None:
        access = self.directory / "access.toml"
        access.write_text(code_block(DEPLOYMENT, "toml", "[anybody]").replace('"root"', f'"{os.getuid()}"'))
        flags = ["--access-file", access, "--socket", self.directory / "redlockd.sock"]
        balancer = ["--server", self.start_nginx(one_server(self.sandbox, *PATIENT, *flags).proxy)]

        run(BINARY, "hold", "deploy", "--for", "24h", *balancer)
        for words in (["unhold", "deploy"], ["revoke", "deploy", "--now"], ["nodes", "end-quarantine"]):
            run(BINARY, *words, "--reason", "denied", *balancer, exit_code=EXIT_DENIED)

        operator_commands = code_block(DEPLOYMENT, "sh", "--server unix:").replace("/run/redlockd", str(self.directory))
        run("sh", "-ec", operator_commands.replace("sudo redlockd", str(BINARY)))
        run(BINARY, "acquire", "deploy", "--wait", "60s", *balancer)


class Channel(SandboxTest):
    def test_it_leaves_a_proxy_that_hangs(self) -> None:
        ignore_http_proxies(self.sandbox)
        setup = three_servers(self.sandbox, *PATIENT)
        urls = ",".join(node.url for node in setup.nodes)
        proxies = [setup.proxy, start_proxy(self.sandbox, "serve", "--nodes-urls", urls, *PATIENT)]
        get_lock = self.sandbox.enter_context(documented_channel(proxies)).unary_unary("/redlock.v1.LockService/Get")

        def calls_succeed() -> bool:
            """Makes enough calls to reach every proxy in the rotation."""
            return all(get_lock(GET_REQUEST, timeout=2) for _ in range(4))

        def has_served(proxy: Proxy) -> bool:
            return any(value for series, value in proxy.scrape().items() if 'requests_total{rpc="Get"' in series)

        def are_both_used() -> bool:
            return calls_succeed() and all(map(has_served, proxies))

        wait_until(are_both_used, "the channel uses both proxies", retry_on=(grpc.RpcError,))
        setup.proxy.process.send_signal(signal.SIGSTOP)

        # With its default ping timeout, grpcio needs more than a minute.
        wait_until(calls_succeed, "the channel avoids the hung proxy", 45, retry_on=(grpc.RpcError,))
