"""Replaces the marked parts of docs/evidence.md."""

import re
import textwrap
from collections.abc import Sequence

from .model import Check, EvidenceError, Table
from .results import Results


def render(page: str, tables: Sequence[Table], results: Results) -> str:
    """Returns `page` with the stored or already published results of the current code, and no others."""
    manifest = (results.root / "Cargo.toml").read_text(encoding="utf-8")
    version = re.findall(r'^version = "(.+)"', manifest, re.MULTILINE)[0]
    origin = f"`make evidence` wrote this table for version {version} (code hash `{results.code_hash}`)."

    for table in tables:
        start, end = locate(page, table)
        caption = textwrap.fill(f"{origin} {table.note}", width=100)
        published = _published_rows(page[start:end], caption, table)
        page = f"{page[:start]}\n{caption}\n\n{_format_table(table, results, published)}\n{page[end:]}"
    return page


def locate(page: str, table: Table) -> tuple[int, int]:
    """Returns the start and end of the text between the table's markers."""
    opening = f"<!-- evidence: {table.name} -->"
    closing = f"<!-- /evidence: {table.name} -->"
    match = re.search(f"{opening}\n(.*?){closing}", page, re.DOTALL)
    if not match:
        raise EvidenceError(f"the page has no place for a table; add the lines {opening} and {closing}")
    return match.span(1)


def _published_rows(text: str, caption: str, table: Table) -> list[list[str]]:
    """Returns the cells below a table's header, or nothing if its code, seeds or columns differ."""
    if f"{caption}\n\n| {' | '.join(table.columns)} |\n" not in text:
        return []
    return [row.split(" | ") for row in re.findall(r"^\| (.*) \|$", text, re.MULTILINE)[2:]]


def _format_table(table: Table, results: Results, published: list[list[str]]) -> str:
    width = len(table.columns)
    rows = [list(table.columns), ["---"] * width]
    for check in table.checks:
        rows += [cells + [""] * (width - len(cells)) for cells in _rows(check, results, published)]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in rows)


def _rows(check: Check, results: Results, published: list[list[str]]) -> list[list[str]]:
    if not results.pending(check):
        return results.rows(check)
    if results.has_failed(check):
        return [[*row.labels, "**Failed**"] for row in check.rows]

    # Another checkout of the same code may have the logs.
    rows = []
    for row in check.rows:
        matches = (cells for cells in published if cells[: len(row.labels)] == list(row.labels))
        rows.append(next(matches, [*row.labels, "Not run"]))
    return rows
