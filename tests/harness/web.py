"""Sends HTTP requests, without any HTTP proxy that the environment names."""

from __future__ import annotations

from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from .conditions import TIMEOUT, CheckFailed, require

_OPENER = build_opener(ProxyHandler({}))


def get(url: str | Request, timeout: float = TIMEOUT) -> str:
    """Returns the body of a successful response, or raises `OSError`."""
    try:
        with _OPENER.open(url, timeout=timeout) as response:
            return str(response.read().decode())
    except HTTPError as error:
        with error:
            raise OSError(f"status {error.code}: {error.read().decode(errors='replace').strip()}") from error
    except HTTPException as error:
        raise OSError(f"invalid response: {error!r}") from error


def scrape(url: str) -> dict[str, float]:
    """Returns the value of each series. A failure ends the check, even inside `wait_until`."""
    try:
        samples = [line.rsplit(" ", 1) for line in get(url).splitlines() if line and not line.startswith("#")]
        values = {series: float(value) for series, value in samples}
    except (OSError, ValueError) as error:
        raise CheckFailed(f"cannot scrape {url}: {error}") from error

    require(values, f"{url} has metrics")
    return values
