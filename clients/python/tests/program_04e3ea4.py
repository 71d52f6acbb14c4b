"""A program written against the public API of commit 04e3ea4. It must keep working unchanged.

It uses the proxy in REDLOCKD_SERVER and prints "ok" if every assertion holds.
"""

import asyncio
import contextlib
import math
import os
import pickle
import threading

import redlockd
import redlockd.aio
from redlockd import Client, Contended, Error, Invalid, Lease, Lock, Lost, NotAllowed, Options, Unavailable
from redlockd.schedule import scheduled_once

SERVER = os.environ["REDLOCKD_SERVER"]


def raised_by(kind, function):
    try:
        function()
    except kind as error:
        return error
    raise AssertionError(f"{kind.__name__} was not raised")


def use_module_functions():
    options: Options = {"ttl": 30, "wait": math.inf, "owner": "first", "notice": 0.1, "reason": "test"}
    lock = redlockd.lock("pinned/a", on_lost=print, **options)
    assert isinstance(lock, Lock)
    with lock as lease:
        assert isinstance(lease, Lease) and isinstance(lease.lost, threading.Event)
        assert (lease.name, lease.slot, lease.is_valid) == ("pinned/a", 0, True)
        assert lease.token > 0 and 0 < lease.valid_for <= 30
        error = raised_by(Contended, redlockd.lock("pinned/a").acquire)
        assert (error.name, error.owner, redlockd.leader("pinned/a")) == ("pinned/a", "first", "first")
        assert error.retry_after > 0
    assert lease.lost.is_set() and not lease.is_valid
    later = lock.acquire()
    assert later.token > lease.token
    later.release(failed=True)
    later.release()
    assert redlockd.lead("pinned/a", lambda lease: lease.name, ttl=30) == "pinned/a"

    # Braces in a name are literal text.
    @redlockd.locked("pinned/{tag}", owner="decorated", wait=30)
    def holder(tag):
        return redlockd.leader("pinned/{tag}")

    assert holder("x") == "decorated" and holder.__name__ == "holder"
    raised_by(TypeError, lambda: redlockd.locked("pinned/a")(asyncio.sleep))


def use_clients():
    settings = {"ca_file": None, "cert_file": None, "key_file": None, "token_file": None, "server_name": None}
    for client in (Client([SERVER], renew_in="thread", **settings), Client.from_environment("process")):
        with client, contextlib.ExitStack() as held:
            for _ in range(2):
                held.enter_context(client.lock("pinned/shared", shared=True, wait=30))
                held.enter_context(client.lock("pinned/slots", slots=2, wait=30))
            held.enter_context(client.lock("pinned/b", and_=["pinned/c"], wait=30))
            held.enter_context(client.lock("//pinned", subtree=True, wait=30))
        client.close()

    @scheduled_once("pinned/job", at_most_every=60, ttl=30, client=None)
    def job():
        return "ran"

    assert [job(), job()] == ["ran", None]


def use_errors():
    assert isinstance(raised_by(Invalid, lambda: redlockd.lock("pinned/a", ttl=-1)), ValueError)
    for error in (Contended("a", "owner", 1.5), Lost("a", "why"), Unavailable("why", 1.5), NotAllowed("why")):
        assert isinstance(error, Error) and str(pickle.loads(pickle.dumps(error))) == str(error)
    assert (Lost("a", "why").detail, Unavailable("why", 1.5).retry_after) == ("why", 1.5)


async def use_asyncio():
    @redlockd.aio.locked("pinned/d", owner="task")
    async def holder(lease=None):
        return await redlockd.aio.leader("pinned/d")

    assert await holder() == "task"
    assert await redlockd.aio.lead("pinned/e", lambda lease: asyncio.sleep(0, lease.name)) == "pinned/e"
    async with redlockd.aio.Client(SERVER) as client:
        lock = client.lock("pinned/f", ttl=30)
        assert isinstance(lock, redlockd.aio.Lock)
        async with lock as lease:
            assert isinstance(lease, redlockd.aio.Lease) and lease.is_valid
            await lease.release(failed=False)
            assert await client.leader("pinned/f") is None
    await client.close()


use_module_functions()
use_clients()
use_errors()
asyncio.run(use_asyncio())
print("ok")
