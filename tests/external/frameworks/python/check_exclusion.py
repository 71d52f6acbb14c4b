"""Starts two instances of each application, sends them concurrent jobs and checks the journal."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery

from cluster import Cluster
from journal import verify
from mock_proxy import until

# The duration of each job in seconds. The long job keeps its lock only if renewal works.
JOBS = [0.02] * 20 + [8.0] + [0.02] * 59
INSTANCES = ("one", "two")
TIMEOUT = 180

# `{fd}` is a listening socket that the server inherits.
WEB_SERVERS = {
    "gunicorn": "gunicorn --bind fd://{fd} --workers 2 --worker-class gevent --no-control-socket django_app",
    "uwsgi": "uwsgi --http-socket fd://{fd} --master --processes 2 --threads 2 --die-on-term --need-app"
    " --virtualenv {venv} --module django_app",
    "fastapi": "uvicorn --fd {fd} fastapi_app:app",
}


@contextlib.contextmanager
def running(command: str, folder: Path, pass_fds: Sequence[int] = (), **variables: str) -> Iterator[None]:
    """Runs a server in its own process group, with its output in the folder's log file."""
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(
            [word.format(venv=sys.prefix) for word in command.split()],
            cwd=folder,
            env={**os.environ, "JOURNAL": str(folder / "journal"), **variables},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=pass_fds,
            start_new_session=True,
        )
    try:
        yield
    finally:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(20)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def get(url: str) -> None:
    """Requests a URL without any HTTP proxy. Raises if the status is an error."""
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT).close()


def run_web_jobs(name: str, folder: Path) -> None:
    """Sends the jobs to two instances of a web server."""
    with contextlib.ExitStack() as servers:
        urls = []
        for instance in INSTANCES:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                command = WEB_SERVERS[name].replace("{fd}", str(listener.fileno()))
                servers.enter_context(running(command, folder, [listener.fileno()], INSTANCE=instance))
                urls.append(f"http://127.0.0.1:{listener.getsockname()[1]}")
        for url in urls:
            get(f"{url}/ready")
        paths = ("work", "async-work") if name == "fastapi" else ("work", "work")
        requests = [f"{urls[n % 2]}/{paths[n // 2 % 2]}?seconds={seconds}" for n, seconds in enumerate(JOBS)]
        with ThreadPoolExecutor(12) as pool:
            list(pool.map(get, requests))


def run_celery_jobs(folder: Path) -> None:
    """Sends the jobs to two Celery workers through a private Redis broker."""
    broker = f"redis+socket://{folder}/broker.sock"
    with contextlib.ExitStack() as servers:
        servers.enter_context(running("redis-server --port 0 --unixsocket broker.sock", folder))
        until("the broker", (folder / "broker.sock").exists, TIMEOUT)
        for instance in INSTANCES:
            command = f"celery --app celery_app worker --concurrency 2 --hostname {instance} --without-mingle"
            servers.enter_context(running(command, folder, BROKER=broker, INSTANCE=instance))
        journal = folder / "journal"
        journal.touch()
        with Celery(broker=broker) as app:
            for number, seconds in enumerate(JOBS):
                app.send_task("work", ["a", seconds], queue=INSTANCES[number % 2])
        until("the jobs to finish", lambda: journal.read_text().count("end ") == len(JOBS), TIMEOUT)


def main() -> None:
    """Checks the applications named on the command line, or all of them."""
    known = [*WEB_SERVERS, "celery"]
    if unknown := set(sys.argv[1:]) - set(known):
        sys.exit(f"unknown application {', '.join(unknown)}; choose from {', '.join(known)}")
    with Cluster() as cluster:
        os.environ["REDLOCKD_SERVER"] = cluster.url
        for name in sys.argv[1:] or known:
            with tempfile.TemporaryDirectory() as temporary:
                folder = Path(temporary)
                try:
                    if name == "celery":
                        run_celery_jobs(folder)
                    else:
                        run_web_jobs(name, folder)
                    verify(folder / "journal", len(JOBS))
                except Exception:
                    print(
                        f"{name}: failed; its log ends with:\n{(folder / 'log').read_text()[-8_000:]}", file=sys.stderr
                    )
                    raise
            print(f"{name}: {len(JOBS)} jobs on two instances, no overlap", flush=True)


if __name__ == "__main__":
    main()
