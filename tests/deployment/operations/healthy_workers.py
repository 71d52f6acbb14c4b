"""An application that contends for every type of lock until its standard input closes.

Its arguments are `standby` or `busy`, and the URLs of two proxies. It prints a line for each conflict
that has occurred. Errors and logged warnings go to standard error.
"""

import math
import random
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import redlockd
from redlockd.options import Options

#: The seconds after a grant at which a lease with the default TTL is renewed.
FIRST_RENEWAL = 10 / 3

#: A lock's name, in which `{}` stands for the application's mode, and its options.
Request = tuple[str, Options]


@dataclass(frozen=True)
class Conflict:
    holders: list[Request]
    contender: Request


CONFLICTS = {
    "exclusive": Conflict([("{}-job", {})], ("{}-job", {})),
    "readers": Conflict([("{}-read", {"shared": True})] * 2, ("{}-read", {})),
    "writer": Conflict([("{}-write", {})], ("{}-write", {"shared": True})),
    "semaphore": Conflict([("{}-pool", {"slots": 2})] * 2, ("{}-pool", {"slots": 2})),
    "names": Conflict([("{}-names", {})], ("{}-names", {"and_": ["with-names"]})),
    "path": Conflict([("//{}/path/1", {})], ("//{}/path/1", {})),
    "subtree": Conflict([("//{}/tree", {"subtree": True})], ("//{}/tree/1", {})),
    "leaf": Conflict([("//{}/branch/1", {})], ("//{}/branch", {"subtree": True})),
}


class Application:
    def __init__(self, mode: str, clients: list[redlockd.Client]) -> None:
        self._mode = mode
        self._clients = clients
        self.has_ended = threading.Event()

    def contend(self, kind: str, work: Callable[[], object]) -> None:
        """Holds a lock during `work`. One contender skips the lock, and another waits for it."""
        conflict = CONFLICTS[kind]

        # The holders leave first, so that the executor's waiter can finish.
        with ThreadPoolExecutor() as executor, ExitStack() as leases:
            for holder in conflict.holders:
                leases.enter_context(self._lock(holder, wait=math.inf))
            if self._lock(conflict.contender, wait=0).try_acquire():
                raise AssertionError(f"{kind}: the contender was not refused")

            waiter = executor.submit(lambda: self._lock(conflict.contender, wait=math.inf).acquire().release())
            sys.stdout.write(f"{kind}\n")
            work()
        waiter.result()

    def contend_repeatedly(self, kind: str) -> None:
        while not self.has_ended.wait(random.uniform(0.1, 0.5)):
            self.contend(kind, partial(time.sleep, 0.05))

    def end_jobs_at_their_renewal(self, number: int) -> None:
        while not self.has_ended.is_set():
            with self._lock((f"report-{number}", {}), wait=math.inf):
                time.sleep(FIRST_RENEWAL + random.uniform(-0.05, 0.01))

    def _lock(self, request: Request, wait: float) -> redlockd.Lock:
        name, options = request
        return random.choice(self._clients).lock(name.format(self._mode), **(options | Options(wait=wait)))


def main(mode: str, *urls: str) -> None:
    with redlockd.Client(urls) as first, redlockd.Client(urls[::-1]) as second:
        application = Application(mode, [first, second])
        if mode == "standby":
            jobs = [partial(application.contend, kind, application.has_ended.wait) for kind in CONFLICTS]
        else:
            jobs = [partial(application.contend_repeatedly, kind) for kind in CONFLICTS]
            jobs += [partial(application.end_jobs_at_their_renewal, number) for number in range(8)]

        threads = [threading.Thread(target=job) for job in jobs]
        for thread in threads:
            thread.start()

        sys.stdin.read()
        application.has_ended.set()
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    main(*sys.argv[1:])
