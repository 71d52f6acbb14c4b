"""The table of faults. Each leaves the second proxy and all Redis servers in reach of every client."""

from collections.abc import Callable
from dataclasses import dataclass

from harness import Host

from .deployment import Deployment

Hosts = Callable[[Deployment], list[Host]]


def nobody(_: Deployment) -> list[Host]:
    return []


def first_proxy(deployment: Deployment) -> list[Host]:
    return deployment.proxy_hosts[:1]


def first_name_server(deployment: Deployment) -> list[Host]:
    return deployment.name_servers[:1]


def first_zone(deployment: Deployment) -> list[Host]:
    return first_proxy(deployment) + first_name_server(deployment)


def client_side(deployment: Deployment) -> list[Host]:
    return [deployment.client_host, *deployment.balancers, *deployment.quiet_balancers]


def redis_side(deployment: Deployment) -> list[Host]:
    return deployment.redis_hosts


@dataclass(frozen=True)
class Fault:
    name: str
    #: The hosts that lose power, and stay off.
    powered_off: Hosts = nobody
    #: The hosts whose links to the first proxy are down for `outage` seconds.
    cut_off: Hosts = nobody
    outage: float = 0
    #: The seconds that each new process may still lose afterwards. It tries a dead server first, and
    #: glibc waits 5 s for a name server.
    startup_delay: float = 0


FAULTS = (
    Fault("proxy-off", powered_off=first_proxy, startup_delay=5),
    Fault("client-link-3s", cut_off=client_side, outage=3),
    Fault("client-link-8s", cut_off=client_side, outage=8),
    Fault("redis-link-3s", cut_off=redis_side, outage=3),
    Fault("redis-link-8s", cut_off=redis_side, outage=8),
    # A dead name server matters only to a new connection, so these two also break the open ones.
    Fault("dns-and-proxy-off", powered_off=first_zone, startup_delay=15),
    Fault("dns-off-redis-link-8s", powered_off=first_name_server, cut_off=redis_side, outage=8, startup_delay=10),
)
