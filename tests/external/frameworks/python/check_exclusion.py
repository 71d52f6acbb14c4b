"""Starts two instances of each application, sends them concurrent jobs and checks the journal."""

import socket
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery

from harness import DevProxy, Redis, Sandbox, get, inherited_variables, run_check, wait_until
from journal import verify

# The duration of each job in seconds. The long job keeps its lock only if renewal works.
JOBS = [0.02] * 20 + [8.0] + [0.02] * 59
INSTANCES = ("one", "two")
TIMEOUT = 180
# The seconds that a server has to shut down.
GRACE = 20
# An unoptimized proxy on a busy machine can miss the default timeouts by itself.
PROXY_TIMEOUTS = ("--nodes-timeout", "500ms", "--fencing-timeout", "500ms")

# `{fd}` is a listening socket that the server inherits.
WEB_SERVERS = {
    "gunicorn": "gunicorn --bind fd://{fd} --workers 2 --worker-class gevent --no-control-socket django_app",
    "uwsgi": "pyuwsgi --http-socket fd://{fd} --master --processes 2 --threads 2 --die-on-term --need-app"
    " --module django_app",
    "fastapi": "uvicorn --fd {fd} fastapi_app:app",
}


def start(sandbox: Sandbox, command: str, env: dict[str, str], pass_fds: Sequence[int] = ()) -> None:
    """Starts a server in its own process group."""
    words = command.split()
    sandbox.spawn(words[0], words, env, GRACE, pass_fds=pass_fds, start_new_session=True)


def run_web_jobs(sandbox: Sandbox, name: str, env: dict[str, str]) -> None:
    """Sends the jobs to two instances of a web server."""
    urls = []
    for instance in INSTANCES:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            command = WEB_SERVERS[name].replace("{fd}", str(listener.fileno()))
            start(sandbox, command, env | {"INSTANCE": instance}, [listener.fileno()])
            urls.append(f"http://127.0.0.1:{listener.getsockname()[1]}")
    for url in urls:
        get(f"{url}/ready", TIMEOUT)

    paths = ("work", "async-work") if name == "fastapi" else ("work", "work")
    requests = [f"{urls[n % 2]}/{paths[n // 2 % 2]}?seconds={seconds}" for n, seconds in enumerate(JOBS)]
    with ThreadPoolExecutor(12) as pool:
        list(pool.map(lambda url: get(url, TIMEOUT), requests))


def run_celery_jobs(sandbox: Sandbox, journal: Path, env: dict[str, str]) -> None:
    """Sends the jobs to two Celery workers through a private Redis broker."""
    broker = Redis(sandbox).url
    for instance in INSTANCES:
        command = f"celery --app celery_app worker --concurrency 2 --hostname {instance} --without-mingle"
        start(sandbox, command, env | {"BROKER": broker, "INSTANCE": instance})

    with Celery(broker=broker) as app:
        for number, seconds in enumerate(JOBS):
            app.send_task("work", ["a", seconds], queue=INSTANCES[number % 2])
    wait_until(lambda: journal.read_text().count("end ") == len(JOBS), "the jobs finish", TIMEOUT)


def check(sandbox: Sandbox) -> None:
    """Checks the applications named on the command line, or all of them."""
    known = [*WEB_SERVERS, "celery"]
    if unknown := set(sys.argv[1:]) - set(known):
        sys.exit(f"unknown application {', '.join(unknown)}; choose from {', '.join(known)}")

    proxy = DevProxy(sandbox, "--nodes", "3", "--drain-delay", "0s", *PROXY_TIMEOUTS)
    journal = sandbox.directory / "journal"
    env = inherited_variables() | {"REDLOCKD_SERVER": proxy.url, "JOURNAL": str(journal)}

    for name in sys.argv[1:] or known:
        journal.write_text("")
        with Sandbox(sandbox.directory) as servers:
            if name == "celery":
                run_celery_jobs(servers, journal, env)
            else:
                run_web_jobs(servers, name, env)

        verify(journal, len(JOBS))
        print(f"{name}: {len(JOBS)} jobs on two instances, no overlap", flush=True)


if __name__ == "__main__":
    run_check(check)
