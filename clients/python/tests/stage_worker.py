"""A worker that takes one lock in a loop, and counts its grants and overlaps in Redis.

The arguments are its name, `single` or `cluster`, and `blocking` or `asyncio`. It stops at SIGTERM.
"""

import functools
import os
import signal
import sys
import time

from awaited import awaited
from redis_servers import connect

import redlockd.redis_py

name, topology, api = sys.argv[1:]
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
redlockd.redis_py.install()

open_client = functools.partial(connect, int(os.environ["REDIS_PORT"]), topology == "cluster")
with awaited(open_client) if api == "asyncio" else open_client() as client:
    while not signals:
        with client.lock("lock:orders", timeout=60, sleep=0.005):
            if client.incr("holders") > 1:
                client.incr("overlaps")
            time.sleep(0.01)
            client.decr("holders")
        client.hincrby("grants", name)
        time.sleep(0.01)
