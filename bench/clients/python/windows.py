"""The protocol and the safety checks of both Python workers. ../README.md describes them."""

import sys
import threading
import time
from collections.abc import Callable

# In seconds.
TTL, CONTENDED_WORK = 10, 0.002


class CheckedLock:
    """A lock name with the state that detects overlapping holders and non-increasing tokens."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_contended = False
        #: The longest acquire of the current window, in nanoseconds.
        self.longest_wait = 0
        self._held = threading.Lock()
        self._last_token = 0

    def enter(self, requested_at: int, token: int | None) -> None:
        """Checks one grant, and records how long its caller waited."""
        if not self._held.acquire(blocking=False):
            raise RuntimeError(f"{self.name} has two holders")
        self.longest_wait = max(self.longest_wait, time.monotonic_ns() - requested_at)
        if token is not None:
            if token <= self._last_token:
                raise RuntimeError(f"{self.name}: token {token} follows {self._last_token}")
            self._last_token = token

    def leave(self) -> None:
        """Records that the holder is about to release the lock."""
        self._held.release()

    def check_refusal(self) -> None:
        """Raises an error unless another caller can have held the lock."""
        if not self.is_contended:
            raise RuntimeError(f"the free lock {self.name} was refused")


def serve_windows(run_window: Callable[[list[CheckedLock], int], int]) -> None:
    """Runs one window for each line of standard input.

    `run_window` gets each caller's lock and the deadline in nanoseconds, and returns the number of grants.
    """
    locks: list[CheckedLock] = []
    for line in sys.stdin:
        callers, names, milliseconds = map(int, line.split())
        locks += [CheckedLock(f"bench/{index}") for index in range(len(locks), names)]
        for lock in locks:
            lock.is_contended = names < callers
            lock.longest_wait = 0

        started = time.monotonic_ns()
        grants = run_window([locks[index % names] for index in range(callers)], started + milliseconds * 1_000_000)
        print(grants, time.monotonic_ns() - started, max(lock.longest_wait for lock in locks), flush=True)
