"""The course of one row, which has a process to itself."""

import json
import logging
import random
import shutil
import signal
import sys
import threading
import time
from concurrent.futures import wait
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from harness import CheckFailed, Sandbox, start_thread

from .build import Build
from .deployment import Deployment, Needs
from .event import Condition, Incident
from .history import TTL, History, Interval
from .rows import Row
from .side_redis_py import RedisPySide
from .side_redlockd import RedlockdSide
from .workload import Workload

ROW_TIMEOUT = 150
READY_TIMEOUT = 20
MAX_FIRST_INCIDENT_DELAY = 1.5
#: The range of seconds between the starts of a pair's incidents, which is within the shortest pause.
INCIDENT_OFFSET = (0.05, 0.25)
#: The TTL of the short form. Long jobs still renew, but a busy machine cannot make them expire.
UNTIMED_TTL = 30.0
REQUEST_INTERVAL = 0.1
#: The interval of the short form, with which a proxy needs only a small share of a processor.
UNTIMED_REQUEST_INTERVAL = 0.25


@dataclass(frozen=True)
class Options:
    build: Build
    logs: Path
    seed: int
    is_timed: bool

    def directory_of(self, row_name: str) -> Path:
        return self.logs / row_name.replace("/", "-")


def run_row(options: Options, row: Row) -> History:
    """Runs a row, and leaves its logs and its history in its directory."""
    directory = options.directory_of(row.name)
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    logging.basicConfig(filename=directory / "harness.log", level=logging.INFO, format="%(asctime)s %(message)s")

    # After Ctrl-C, the parent sends SIGTERM, which must unwind the sandbox.
    signal.signal(signal.SIGINT, lambda *_: None)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    signal.signal(signal.SIGALRM, _raise_timeout)
    signal.alarm(ROW_TIMEOUT)

    history = History(row.setup.node_count)
    try:
        with Sandbox(directory, options.build.binary) as sandbox:
            _record(sandbox, options, row, history)
    except Exception as error:
        logging.exception("the row was aborted")
        history.errors.append(f"aborted: {error!r}")
    signal.alarm(0)

    (directory / "history.json").write_text(json.dumps(asdict(history), indent=1, default=sorted))
    return history


def _raise_timeout(*_: object) -> None:
    raise CheckFailed(f"expected that the row ends within {ROW_TIMEOUT} s")


def _record(sandbox: Sandbox, options: Options, row: Row, history: History) -> None:
    needs = Needs()
    for event in row.events:
        event.declare(needs)
    deployment = Deployment(sandbox, row.setup, needs, history)
    for event in row.events:
        event.prepare(deployment)

    stop = threading.Event()
    sandbox.callback(stop.set)
    conditions = [
        start_thread(partial(event.sustain, deployment, stop)) for event in row.events if isinstance(event, Condition)
    ]

    try:
        deployment.proxy.start()
        deployment.proxy.wait_until_ready(READY_TIMEOUT)
    except CheckFailed as error:
        # The jobs still run, to show what redis-py grants.
        history.errors.append(str(error))

    ttl = TTL if options.is_timed else UNTIMED_TTL
    workload = Workload(
        [
            (RedisPySide(deployment, ttl), history.redis_py),
            (RedlockdSide(deployment, options.build, ttl), history.redlockd),
        ],
        REQUEST_INTERVAL if options.is_timed else UNTIMED_REQUEST_INTERVAL,
    )
    try:
        workload.wait_for_long_jobs()
        _cause_incidents(deployment, row, random.Random(f"{options.seed} {row.name}"))
        # A lease that is no longer renewed must have time to end.
        time.sleep(TTL + 1)
    except Exception as error:
        logging.exception("an incident failed")
        history.errors.append(f"an incident failed: {error!r}")
    workload.finish()

    stop.set()
    for condition in conditions:
        condition.result()
    if not history.errors:
        deployment.proxy.process.require_running()


def _cause_incidents(deployment: Deployment, row: Row, gaps: random.Random) -> None:
    """Starts each incident while the previous one lasts, and waits for all of them."""
    time.sleep(gaps.uniform(0, MAX_FIRST_INCIDENT_DELAY))

    threads = []
    for event in row.events:
        if isinstance(event, Incident):
            threads.append(start_thread(partial(_cause_incident, deployment, event)))
            time.sleep(gaps.uniform(*INCIDENT_OFFSET))

    wait(threads)
    for thread in threads:
        thread.result()


def _cause_incident(deployment: Deployment, incident: Incident) -> None:
    start = time.monotonic()
    logging.info("%s starts at %.3f on the monotonic clock", incident.name, start)
    incident.cause(deployment)
    logging.info("%s has ended", incident.name)

    interval = Interval(start, time.monotonic())
    deployment.history.incidents[incident.name] = interval
    if incident.is_disruptive:
        deployment.history.disruptions.append(interval)
