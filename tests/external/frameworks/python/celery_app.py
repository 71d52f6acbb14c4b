"""A Celery application whose prefork workers run a task under a lock."""

import os
import time

from celery import Celery

import redlockd
from journal import OPTIONS, critical_section

app = Celery("jobs", broker=os.environ["BROKER"])

# The worker's main process uses the client before it forks the pool.
with redlockd.lock("migrations", **OPTIONS):
    # Each instance reads its own queue, so that both get work.
    app.conf.task_default_queue = os.environ["INSTANCE"]


@app.task(name="work")
@redlockd.locked(lambda account, seconds: f"celery/{account}", reentrant=True, **OPTIONS)
def work(account: str, seconds: float) -> None:
    """Works for the given time. The block re-enters the decorator's lock to get its lease."""
    with redlockd.lock(f"celery/{account}", reentrant=True) as lease, critical_section(lease):
        time.sleep(seconds)
