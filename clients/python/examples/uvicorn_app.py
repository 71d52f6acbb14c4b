"""A web application with a daily job, which another host can repeat if a shutdown interrupts it.

Run it with `uvicorn uvicorn_app:app`. FastAPI takes the same `lifespan` argument.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator
from datetime import timedelta

from starlette.applications import Starlette

import redlockd
from redlockd.schedule import scheduled_once


@scheduled_once("report", at_most_every=timedelta(hours=22))
def write_report() -> None:
    """Works in short steps, and fails once the lease has ended."""
    for page in range(1, 100):
        if not redlockd.current_lease().is_valid:
            raise RuntimeError("the report was interrupted")
        print("writing page", page, flush=True)
        time.sleep(2)


@contextlib.asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Starts the job, and waits for its release at shutdown."""
    threading.Thread(target=write_report).start()
    yield
    # For jobs that use `redlockd.aio`, call `await redlockd.aio.close()`.
    await asyncio.to_thread(redlockd.close)


app = Starlette(lifespan=lifespan)
