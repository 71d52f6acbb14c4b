"""Finds figures in the output of a check."""

import re
from collections.abc import Iterable

from .model import EvidenceError

#: A Rust `Duration` in debug format.
DURATION = r"([\d.]+[nµm]?s)"


def find_all(pattern: str, output: str, count: int | None = None) -> list[tuple[str, ...]]:
    """Returns the groups of each match. Requires `count` matches, or at least one if it is `None`."""
    matches = [match.groups() for match in re.finditer(pattern, output)]
    if not matches or count not in (None, len(matches)):
        raise EvidenceError(f"the output has {len(matches)} matches of `{pattern}` instead of {count or '1 or more'}")
    return matches


def figures(pattern: str, output: str) -> list[str]:
    """Returns the formatted groups of the only match."""
    return [format_figure(group) for group in find_all(pattern, output, 1)[0]]


def totals(pattern: str, output: str, count: int | None = None) -> list[str]:
    """Returns the formatted sum of each group over all matches."""
    return [total(column) for column in zip(*find_all(pattern, output, count), strict=True)]


def total(numbers: Iterable[str]) -> str:
    return f"{sum(map(int, numbers)):,}"


def format_figure(text: str) -> str:
    """Separates the thousands of an integer, or the unit of a duration."""
    return f"{int(text):,}" if text.isdigit() else re.sub(r"([nµm]?s)$", r" \1", text)
