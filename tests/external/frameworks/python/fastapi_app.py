"""A FastAPI application whose dependencies share `Lock` objects between requests."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

from fastapi import Depends, FastAPI

import redlockd
import redlockd.aio
from journal import OPTIONS, critical_section

app = FastAPI()

# With two slots, several blocks of one object are open at once.
THREAD_LOCK = redlockd.lock("fastapi/threads", slots=2, **OPTIONS)
TASK_LOCK = redlockd.aio.lock("fastapi/tasks", slots=2, **OPTIONS)


def thread_lease() -> Iterator[redlockd.Lease]:
    """Holds a slot. FastAPI starts and ends this block on any thread of its pool."""
    with THREAD_LOCK as lease:
        yield lease


async def task_lease() -> AsyncIterator[redlockd.aio.Lease]:
    """Holds a slot in the request's task."""
    async with TASK_LOCK as lease:
        yield lease


@app.get("/work")
def work(seconds: float, lease: Annotated[redlockd.Lease, Depends(thread_lease)]) -> None:
    """Works on a pool thread."""
    with critical_section(lease):
        time.sleep(seconds)


@app.get("/async-work")
async def async_work(seconds: float, lease: Annotated[redlockd.aio.Lease, Depends(task_lease)]) -> None:
    """Works on the event loop."""
    with critical_section(lease):
        await asyncio.sleep(seconds)


@app.get("/ready")
def ready() -> None:
    """Responds once the server has started."""
