"""Waits for a lock that becomes free while gevent's loop is blocked, and prints the outcome."""

from gevent import monkey

monkey.patch_all()

import os  # noqa: E402
import sys  # noqa: E402
from unittest.mock import call, patch  # noqa: E402

import gevent  # noqa: E402
import redis  # noqa: E402

import redlockd.redis_py  # noqa: E402

if os.environ["REDLOCKD_STAGE"] != "unchanged":
    redlockd.redis_py.install()

client = redis.Redis("127.0.0.1", int(os.environ["REDIS_PORT"]))
lock = client.lock(sys.argv[1], timeout=float(sys.argv[2]), sleep=0.25, blocking_timeout=4, thread_local=False)
manager = redlockd._client._ensure_engine().manager
lock.locked()  # This opens the connections.

# Block while redis-py sleeps or the drop-in queues. A refusal that is in flight would end the wait.
with patch("time.sleep", wraps=gevent.sleep) as sleep:
    waiter = gevent.spawn(lock.acquire)
    while not (waiter.dead or manager.waiters or call(lock.sleep) in sleep.call_args_list):
        gevent.sleep(0.001)

print("blocked", flush=True)
sys.stdin.read()
print(waiter.get(), lock.owned())
