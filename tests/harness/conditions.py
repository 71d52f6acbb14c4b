"""Requires a condition, now or within a timeout."""

from __future__ import annotations

import time
from collections.abc import Callable

#: The seconds to wait for a condition or a response. Only a failing check reaches this limit.
TIMEOUT = 90


class CheckFailed(AssertionError):
    """A difference between the expected and the observed behaviour."""


def require(is_met: object, expectation: str) -> None:
    if not is_met:
        raise CheckFailed(f"expected that {expectation}")


def wait_until(
    is_met: Callable[[], object],
    expectation: str,
    timeout: float = TIMEOUT,
    retry_on: tuple[type[Exception], ...] = (),
) -> None:
    """Polls `is_met` for `timeout` seconds. `OSError` and the errors in `retry_on` count as false."""
    transient: tuple[type[Exception], ...] = (OSError, *retry_on)
    deadline = time.monotonic() + timeout
    detail = ""

    while time.monotonic() < deadline:
        try:
            if is_met():
                return
        except transient as error:
            detail = f": {error}"
        time.sleep(0.05)
    raise CheckFailed(f"expected within {timeout:.0f} s that {expectation}{detail}")
