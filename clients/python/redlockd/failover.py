"""The choice of proxy and retry delay for the attempts of one operation."""

import random
from collections.abc import Sequence

from .errors import Error, Unavailable
from .proxy import Proxy


class Failover:
    """Counts one operation's failures at each proxy."""

    def __init__(self, proxies: Sequence[Proxy], first: Proxy | None = None) -> None:
        self._proxies = proxies
        self._first = first or proxies[0]
        #: The number of failures at each proxy. Empty until the first failure.
        self._failures: dict[Proxy, int] = {}
        #: The message of each proxy's last error.
        self._errors: dict[Proxy, str] = {}

    def copy(self) -> Failover:
        """Returns an independent object that starts with the failures counted so far."""
        other = Failover(self._proxies, self._first)
        other._failures = dict(self._failures)
        other._errors = dict(self._errors)
        return other

    def next(self) -> Proxy:
        """Returns the proxy with the fewest failures. Ties favor responsive ones, then `first`."""
        if not self._failures and not self._first.is_avoided:
            return self._first
        return min(self._proxies, key=self._rank)

    def _rank(self, proxy: Proxy) -> tuple[int, bool, bool, bool]:
        return self._failures.get(proxy, 0), proxy.is_silent, proxy.is_avoided, proxy is not self._first

    def describe_errors(self) -> str:
        """Returns the last error of each proxy that has failed."""
        return "; ".join(dict.fromkeys(self._errors.values()))

    def record_failure(self, proxy: Proxy, error: Error) -> float:
        """Counts a failure and returns the retry delay, which is 0 until every proxy has failed."""
        self._failures = self._failures or dict.fromkeys(self._proxies, 0)
        self._failures[proxy] += 1
        self._errors[proxy] = str(error)
        rounds = min(self._failures.values())
        hint = error.retry_after if isinstance(error, Unavailable) else None
        return max(backoff(rounds), min(hint or 0.0, 1.0)) if rounds else 0.0


def backoff(attempts: int) -> float:
    """Returns an exponential backoff delay with jitter, at most one second."""
    return float(min(0.05 * 2 ** min(attempts - 1, 10), 1.0) * random.uniform(0.5, 1.0))
