"""Reads and replaces the marked tables of the manual."""

import re
import textwrap

from .model import Check, EvidenceError, Table
from .results import Results

FAILED = "**Failed**"
NOT_RUN = "Not run"


def read(table: Table, results: Results) -> str:
    return (results.root / table.page).read_text(encoding="utf-8")


def write(table: Table, results: Results) -> None:
    """Fills the table with the stored or already published results of the current code, and no others."""
    page = read(table, results)
    start, end = locate(page, table)
    rows = _format_table(table, results, _published_rows(table, results))
    page = f"{page[:start]}\n{_caption(table, results)}\n\n{rows}\n{page[end:]}"
    (results.root / table.page).write_text(page, encoding="utf-8")


def gaps(table: Table, results: Results) -> list[str]:
    """Describes what the published table lacks for the current code. Stored logs do not count."""
    published = _published_rows(table, results)
    if not published:
        return [f"the table {table.name} was not written for this code"]

    found = []
    for check in table.checks:
        cells = {cell for row in _rows_of(check, published) for cell in row}
        if FAILED in cells:
            found.append(f"the check {check.name} failed")
        elif NOT_RUN in cells:
            found.append(f"the check {check.name} has not run")
    return found


def locate(page: str, table: Table) -> tuple[int, int]:
    """Returns the start and end of the text between the table's markers."""
    opening = f"<!-- evidence: {table.name} -->"
    closing = f"<!-- /evidence: {table.name} -->"
    match = re.search(f"{opening}\n(.*?){closing}", page, re.DOTALL)
    if not match:
        raise EvidenceError(f"{table.page} has no place for a table; add the lines {opening} and {closing}")
    return match.span(1)


def _caption(table: Table, results: Results) -> str:
    manifest = (results.root / "Cargo.toml").read_text(encoding="utf-8")
    version = re.findall(r'^version = "(.+)"', manifest, re.MULTILINE)[0]
    origin = f"`make evidence` wrote this table for version {version} (code hash `{results.code_hash}`)."
    return textwrap.fill(f"{origin} {table.note}", width=100)


def _published_rows(table: Table, results: Results) -> list[list[str]]:
    """Returns the cells below a table's header, or nothing if its code, seeds or columns differ."""
    page = read(table, results)
    text = page[slice(*locate(page, table))]
    if f"{_caption(table, results)}\n\n| {' | '.join(table.columns)} |\n" not in text:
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
        return [[*row.labels, FAILED] for row in check.rows]

    # Another checkout of the same code may have the logs.
    return _rows_of(check, published)


def _rows_of(check: Check, published: list[list[str]]) -> list[list[str]]:
    rows = []
    for row in check.rows:
        matches = (cells for cells in published if cells[: len(row.labels)] == list(row.labels))
        rows.append(next(matches, [*row.labels, NOT_RUN]))
    return rows
