"""Runs a scheduled job on one host only. Works with APScheduler, Celery beat, cron and others."""

import functools
import logging
from collections.abc import Callable
from datetime import timedelta

from . import _client, clock
from .client import Client
from .decorators import (
    Name,
    call_with_lease,
    checked_result,
    reject_async_function,
    reject_generator_function,
    reject_late_grant,
    resolve_name,
)
from .errors import Contended
from .options import Options

_log = logging.getLogger("redlockd")


def scheduled_once[**P, R](
    name: Name,
    *,
    at_most_every: float | timedelta,
    ttl: float | timedelta = 10.0,
    best_effort_token: bool = False,
    client: Client | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R | None]]:
    """Returns a decorator for a job that every host schedules but only one should run.

        @scheduled_once("report", at_most_every=60)
        def report(): ...

    The call is skipped and returns `None` if another host is running the job or started it less
    than `at_most_every` seconds ago. Choose a value that is shorter than the interval between runs
    and longer than the clock skew between hosts. The maximum is the proxy's `limits.max_hold`, 35
    days by default. `name` can be a function of the job's arguments. See `Options` for
    `best_effort_token`.

    If the job raises an exception, the lock is released immediately so that another host can run
    it. `sys.exit(0)` counts as success, unless a signal handler calls it.

    The call raises `Unavailable` without running the job if the lock takes longer than both
    `at_most_every` and 1 s to arrive, because another host may have run the same firing. If
    `at_most_every` is 0, the limit is 5 s.

    The lock outlasts any pause or outage during `at_most_every`. After that, it outlasts only those
    that are shorter than `ttl`, so raise `ttl` for a job that runs for longer. A job that loses its
    lock is not stopped, and raises `Lost` when it ends. Closing the client also ends the lease.
    """
    options: Options = {"at_most_every": at_most_every, "ttl": ttl, "best_effort_token": best_effort_token}

    def decorate(job: Callable[P, R]) -> Callable[P, R | None]:
        reject_async_function(job)
        reject_generator_function(job)

        @functools.wraps(job)
        def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
            lock = (client or _client).lock(resolve_name(name, args, kwargs), **options)
            fired_at, lease = clock.now(), None
            try:
                with lock as lease:
                    # An exception in this block frees the lock at once.
                    reject_late_grant(lease.name, clock.now() - fired_at, at_most_every)
                    return checked_result(job, call_with_lease(lease, job, *args, **kwargs))
            except Contended as contended:
                if lease is not None:
                    raise
                _log.info("skipping the scheduled job: %s", contended)
                return None

        return run

    return decorate
