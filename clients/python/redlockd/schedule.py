"""Runs a scheduled job on one host only. Works with APScheduler, Celery beat, cron and others."""

from __future__ import annotations

import functools
import logging
from datetime import timedelta
from typing import Any, Callable, TypeVar, cast

from . import _client
from .client import Client
from .decorators import Name, checked_result, reject_async_function, reject_generator_function, resolve_name
from .errors import Contended

F = TypeVar("F", bound=Callable[..., Any])

_log = logging.getLogger("redlockd")


def scheduled_once(
    name: Name, *, at_most_every: float | timedelta, ttl: float | timedelta = 10.0, client: Client | None = None
) -> Callable[[F], F]:
    """Returns a decorator for a job that every host schedules but only one should run.

        @scheduled_once("report", at_most_every=60)
        def report(): ...

    The call is skipped and returns `None` if another host is running the job or started it less
    than `at_most_every` seconds ago. Choose a value that is shorter than the interval between runs
    and longer than the clock skew between hosts. The maximum is the proxy's `limits.max_hold`, 35
    days by default. `name` can be a function of the job's arguments.

    If the job raises an exception, the lock is released immediately so that another host can run
    it. `sys.exit(0)` counts as success.
    """

    def decorate(job: F) -> F:
        reject_async_function(job)
        reject_generator_function(job)

        @functools.wraps(job)
        def run(*args: Any, **kwargs: Any) -> Any:
            lock = (client or _client).lock(resolve_name(name, args, kwargs), at_most_every=at_most_every, ttl=ttl)
            try:
                lease = lock.acquire()
            except Contended as contended:
                _log.info("skipping the scheduled job: %s", contended)
                return None
            with lease:
                return checked_result(job, job(*args, **kwargs))

        return cast(F, run)

    return decorate
