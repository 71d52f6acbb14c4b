"""Starts and stops the servers of the Python checks. tests/README.md has an example.

It needs only the standard library, because the release checks run without a virtual environment.
"""

from .commands import BINARY, REPO, CommandError, create_certificate, execute, inherited_variables, run
from .conditions import TIMEOUT, CheckFailed, require, wait_until
from .entry_points import SandboxTest, binary_argument, run_check, step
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
    "Process",
    "Proxy",
    "Redis",
    "Relay",
    "Sandbox",
    "SandboxTest",
    "Setup",
    "binary_argument",
    "create_certificate",
    "execute",
    "get",
    "inherited_variables",
    "one_server",
    "redis_cluster",
    "require",
    "run",
    "run_check",
    "scrape",
    "start_proxy",
    "start_thread",
    "step",
    "three_servers",
    "wait_until",
]
