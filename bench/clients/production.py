#!/usr/bin/env python3
"""Runs `redlockd-bench load` on the main deployment, with the TLS and disk writes of docs/production.md."""

import argparse
import secrets
import subprocess
import tempfile
from pathlib import Path

from harness import LOCALHOST, Proxy, Redis, Sandbox, create_certificate, inherited_variables
from servers import MAIN_DEPLOYMENT, ROOT, START_TIMEOUT, find_proxy, run_benchmark

# /tmp is often in memory, where a sync costs nothing.
DATA_PARENT = ROOT / "target/bench"


def start_redis(sandbox: Sandbox, certificate: Path, key: Path, password: Path) -> str:
    """Starts a server that syncs every write. Returns the URL of its TLS port."""
    port = sandbox.reserve_port()
    config = f"""
        tls-port {port}
        tls-cert-file "{certificate}"
        tls-key-file "{key}"
        tls-ca-cert-file "{certificate}"
        tls-auth-clients yes
        requirepass {password.read_text()}
        appendonly yes
        appendfsync always
        save ""
    """
    Redis(sandbox, config=config)
    return f"rediss://{LOCALHOST}:{port}"


def start_deployment(sandbox: Sandbox) -> list[str | Path]:
    """Starts the servers and the proxy. Returns the load generator's arguments for reaching them."""
    certificate, key = create_certificate(sandbox.directory)
    password, token, access = (sandbox.directory / name for name in ("password", "token", "access.toml"))
    password.write_text(secrets.token_hex())
    created = subprocess.run([sandbox.binary, "token", "bench"], capture_output=True, text=True, check=True)
    token.write_text(created.stdout)
    hashes = next(line for line in created.stderr.splitlines() if line.startswith("tokens"))
    access.write_text(f'[bench]\n{hashes}\nlock = ["bench/*"]\noperate = true\n')

    counter, *nodes = (start_redis(sandbox, certificate, key, password) for _ in range(len(MAIN_DEPLOYMENT) + 1))
    settings = {
        "tls-cert-file": certificate,
        "tls-key-file": key,
        "access-file": access,
        "audit-file": sandbox.directory / "audit.log",
        "audit-leases": "true",
        "nodes-urls": ",".join(nodes),
        "nodes-bootstrap": "now",
        "nodes-password-file": password,
        "nodes-tls-ca-file": certificate,
        "nodes-tls-cert-file": certificate,
        "nodes-tls-key-file": key,
        "fencing-url": counter,
        "fencing-password-file": password,
    }
    proxy = Proxy(sandbox, "serve", *(f"--{name}={value}" for name, value in settings.items()))
    proxy.start()
    proxy.wait_until_ready(START_TIMEOUT)
    return ["--server", f"https://{proxy.address}", "--ca-file", certificate, "--token-file", token]


def main() -> None:
    """Starts the deployment, and runs the load generator on it."""
    epilog = "Other arguments go to `redlockd-bench load`. Set REDLOCKD to the proxy, with redlockd-bench beside it."
    parser = argparse.ArgumentParser(description=__doc__, epilog=epilog, allow_abbrev=False)
    parser.add_argument("--targets", default="tonic,stream", help="measure these targets (default: %(default)s)")
    parser.add_argument("--clients", default="1,64", help="use these numbers of clients (default: %(default)s)")
    arguments, others = parser.parse_known_args()
    workload = ["--targets", arguments.targets, "--clients", arguments.clients, *others]
    binary = Path(find_proxy()).resolve()

    DATA_PARENT.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=DATA_PARENT) as directory, Sandbox(Path(directory), binary) as sandbox:
        command = [binary.with_name("redlockd-bench"), "load", "--yes-load", LOCALHOST, *start_deployment(sandbox)]
        subprocess.run([*command, *workload], env=inherited_variables(), check=True)


if __name__ == "__main__":
    run_benchmark(main)
