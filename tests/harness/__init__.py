"""Starts and stops the servers of the Python checks. tests/README.md has an example.

It needs only the standard library, because the release checks run without a virtual environment.
"""

from .commands import BINARY, REPO, CommandError, create_certificate, execute, inherited_variables, run
from .conditions import TIMEOUT, CheckFailed, require, wait_until
from .entry_points import SandboxTest, binary_argument, run_check, step
from .manual import code_block
from .name_server import start_name_server
from .network import Host, Network, require_namespaces
from .proxy import DevProxy, Proxy
from .redis_server import Redis
from .relay import Relay
from .sandbox import LOCALHOST, Address, Process, Sandbox, start_thread
from .setups import PATIENT, RESUME, Setup, one_server, redis_cluster, start_proxy, three_servers
from .web import get, scrape

__all__ = [
    "BINARY",
    "LOCALHOST",
    "PATIENT",
    "REPO",
    "RESUME",
    "TIMEOUT",
    "Address",
    "CheckFailed",
    "CommandError",
    "DevProxy",
    "Host",
    "Network",
    "Process",
    "Proxy",
    "Redis",
    "Relay",
    "Sandbox",
    "SandboxTest",
    "Setup",
    "binary_argument",
    "code_block",
    "create_certificate",
    "execute",
    "get",
    "inherited_variables",
    "one_server",
    "redis_cluster",
    "require",
    "require_namespaces",
    "run",
    "run_check",
    "scrape",
    "start_name_server",
    "start_proxy",
    "start_thread",
    "step",
    "three_servers",
    "wait_until",
]
