"""The parts between the clients and Redis: a distant network, HAProxy and DNS."""

import os
import shutil
import sys
from pathlib import Path

from harness import LOCALHOST, Address, Sandbox, require

from . import relay
from .server import ADMIN, connect_as_admin, wait_until

RESOLVER_SOURCE = Path(__file__).parents[2] / "support" / "resolver.c"

HAPROXY_CONFIG = r"""
global
    nbthread 1
    maxconn 400
listen redis
    bind {address[0]}:{address[1]}
    mode tcp
    timeout connect 5s
    timeout check 5s
    timeout client 1m
    timeout server 1m
    option tcp-check
    tcp-check send "AUTH {admin} {admin}\r\nINFO replication\r\nQUIT\r\n"
    tcp-check expect string role:master
    default-server check inter 300ms fall 2 rise 1 on-marked-down shutdown-sessions
    server primary {primary[0]}:{primary[1]}
    server replica {replica[0]}:{replica[1]} backup
"""


def start_relay(sandbox: Sandbox, address: Address, target_port: int, round_trip: float) -> None:
    """Forwards `address` to a Redis on the same host, `round_trip` seconds away."""
    sandbox.spawn("relay", [sys.executable, "-I", relay.__file__, *map(str, (*address, target_port, round_trip))])
    with connect_as_admin(address) as client:
        wait_until(client.ping, "the relay starts")


def start_haproxy(sandbox: Sandbox, primary: Address, replica: Address) -> Address:
    """Returns the address of a new HAProxy that selects the server with the role `master`."""
    address = (LOCALHOST, sandbox.reserve_port())
    config = sandbox.directory / "haproxy.conf"
    config.write_text(HAPROXY_CONFIG.format(address=address, admin=ADMIN, primary=primary, replica=replica))
    sandbox.spawn("haproxy", [shutil.which("haproxy") or "/usr/sbin/haproxy", "-db", "-f", config])
    return address


class Dns:
    """A fake DNS record for `HOSTNAME`."""

    HOSTNAME = "redis.localhost"

    def __init__(self, sandbox: Sandbox) -> None:
        library = sandbox.directory / "resolver.so"
        compiler = sandbox.spawn("cc", ["cc", "-shared", "-fPIC", "-o", library, RESOLVER_SOURCE, "-ldl"])
        require(compiler.wait() == 0, f"{RESOLVER_SOURCE} compiles")

        self._link = sandbox.directory / "dns-record"
        #: The environment variables that make a process use the record.
        self.variables = {"LD_PRELOAD": str(library), "RESOLVER_LINK": str(self._link)}
        self.point_to(LOCALHOST)

    def point_to(self, host: str) -> None:
        staged = self._link.with_suffix(".new")
        staged.symlink_to(host)
        staged.replace(self._link)

    def resolve(self) -> str:
        return os.fspath(self._link.readlink())
