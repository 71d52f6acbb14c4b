"""The README's deployment with default settings, behind the manual's load balancers."""

import shutil
import socket

from harness import Host, Network, Proxy, Redis, Sandbox, code_block, run, start_name_server, wait_until

#: The ports in the manual's examples. Each host has its own.
GRPC_PORT, JSON_PORT, METRICS_PORT = 50051, 8080, 9464

NGINX_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path nginx-temp;
    proxy_temp_path nginx-temp;
    fastcgi_temp_path nginx-temp;
    scgi_temp_path nginx-temp;
    uwsgi_temp_path nginx-temp;
    {documented}
}}
"""
HAPROXY_CONFIG = """
global
    nbthread 1
    maxconn 100
{documented}
"""


class Deployment:
    """One host each for two proxies, three nodes, the counter server, two name servers and the balancers."""

    def __init__(self, sandbox: Sandbox) -> None:
        """Creates the hosts, without their servers."""
        self.network = Network(sandbox)
        # These hosts come first, to get the addresses in the manual's examples.
        self.proxy_hosts = [self.network.add_host(f"proxy-{number}") for number in (1, 2)]
        self.redis_hosts = [self.network.add_host(name) for name in ("node-1", "node-2", "node-3", "counter")]
        self.name_servers = [start_name_server(self.network, f"dns-{number}") for number in (1, 2)]
        self.balancers = [self.network.add_host(program) for program in ("nginx", "haproxy")]
        #: The same, for leases only. In the others, any call can show the balancer that a proxy is dead.
        self.quiet_balancers = [self.network.add_host(f"{program}-quiet") for program in ("nginx", "haproxy")]
        self.client_host = self.network.add_host("client")

        *nodes, counter = (f"redis://{host.hostname}:6379" for host in self.redis_hosts)
        self._flags = ["--nodes-urls", ",".join(nodes), "--fencing-url", counter]
        self.proxies = [
            Proxy(host, "serve", *self._flags, host=host.address, port=GRPC_PORT, metrics_port=METRICS_PORT)
            for host in self.proxy_hosts
        ]

    def start(self) -> None:
        """Starts the servers. The calling thread must be in the router's network."""
        for host in self.redis_hosts:
            Redis(host, "--protected-mode", "no", "--save", "", name=host.name, host=host.address, port=6379)
        run(*self.client_host.command(self.client_host.binary, "bootstrap", *self._flags))

        for proxy in self.proxies:
            proxy.start()
        self.wait_until_healthy()

        for nginx, haproxy in (self.balancers, self.quiet_balancers):
            _start_balancer(nginx, "nginx", NGINX_CONFIG, "-e", "stderr", "-p", nginx.directory, "-c")
            _start_balancer(haproxy, "haproxy", HAPROXY_CONFIG, "-db", "-f")

    def wait_until_healthy(self, timeout: float = 60) -> None:
        """Waits until each proxy that has power is ready, and connected to all its servers."""
        running = [proxy for proxy in self.proxies if proxy.process.returncode is None]

        def is_healthy() -> bool:
            return all(proxy.get("/readyz") and all(proxy.values("redlock_node_up")) for proxy in running)

        wait_until(is_healthy, "the proxies are connected to all servers", timeout)


def _start_balancer(host: Host, program: str, template: str, *flags: object) -> None:
    """Runs `program` with its example in the manual. The last flag takes the configuration file."""
    config = host.directory / f"{host.name}.conf"
    config.write_text(template.format(documented=code_block("docs/deployment.md", program)))
    process = host.spawn("server", [shutil.which(program) or f"/usr/sbin/{program}", *flags, config])

    def is_listening() -> bool:
        with socket.create_connection((host.address, GRPC_PORT)):
            return True

    process.wait_until(is_listening, f"{host.name} listens")
