"""The jobs that both sides run."""

import math
import threading
import time
from concurrent.futures import Future, wait
from functools import partial

from harness import start_thread

from .history import Job, Kind
from .side import LockFailure, Side

SHORT_JOB_DURATION = 0.2
#: The long jobs by request number. Their renewals are spread over the renewal interval.
LONG_JOBS = dict(enumerate(kind for kind in Kind if kind.is_long)) | {11: Kind.LONG, 22: Kind.LONG}
#: The kinds that the other requests have in turn.
SHORT_JOBS = (Kind.SHORT, Kind.FIRST_ATTEMPT)
CONTENDERS = 2
#: A contender's wait in TTLs, which outlasts a key that a failover has brought back.
CONTENDED_WAIT = 1.5


class Workload:
    """Jobs that start on both sides at the same moments, however long the earlier ones take."""

    def __init__(self, sides: list[tuple[Side, list[Job]]], interval: float) -> None:
        """Starts one job every `interval` seconds. Each side has a list that receives its results."""
        self._sides = sides
        self._interval = interval
        self._stop = threading.Event()
        self._long_jobs_requested = threading.Semaphore(0)
        self._threads: list[Future[object]] = [
            start_thread(partial(self._contend, side, jobs)) for side, jobs in sides for _ in range(CONTENDERS)
        ]
        self._scheduler = start_thread(self._request_free_locks)

    def wait_for_long_jobs(self) -> None:
        """Waits until each long job has started or was refused."""
        for _ in range(len(LONG_JOBS) * len(self._sides)):
            self._long_jobs_requested.acquire()

    def finish(self) -> None:
        self._stop.set()
        self._scheduler.result()
        wait(self._threads)
        for thread in self._threads:
            thread.result()

    def _request_free_locks(self) -> None:
        number = 0
        while not self._stop.wait(self._interval):
            kind = LONG_JOBS.get(number, SHORT_JOBS[number % len(SHORT_JOBS)])
            for side, jobs in self._sides:
                self._threads.append(start_thread(partial(self._run_job, side, jobs, kind, f"{kind.value}/{number}")))
            number += 1

    def _contend(self, side: Side, jobs: list[Job]) -> None:
        while not self._stop.wait(self._interval):
            self._run_job(side, jobs, Kind.CONTENDED, "contended")

    def _run_job(self, side: Side, jobs: list[Job], kind: Kind, name: str) -> None:
        job = Job(kind, name, time.monotonic())
        jobs.append(job)

        try:
            lease = side.acquire(name, kind, CONTENDED_WAIT * side.ttl if kind is Kind.CONTENDED else 0)
        except LockFailure as failure:
            job.error = str(failure)
            job.stopped_at = time.monotonic()
            return
        finally:
            if kind.is_long:
                self._long_jobs_requested.release()
        job.granted_at = time.monotonic()
        job.token = lease.token
        job.keys = lease.keys

        end = math.inf if kind.is_long else job.granted_at + SHORT_JOB_DURATION
        try:
            while time.monotonic() < end and not self._stop.wait(SHORT_JOB_DURATION):
                lease.keep()
        except LockFailure as failure:
            job.error = str(failure)
        job.stopped_at = time.monotonic()

        try:
            lease.release()
        except LockFailure as failure:
            job.error = str(failure)
        job.released_at = time.monotonic()
