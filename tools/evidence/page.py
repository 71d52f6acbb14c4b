"""Formats the published results as the marked tables of the manual."""

import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

from .model import Check, EvidenceError, Row, Table
from .published import Published

FAILED = "**Failed**"
NOT_RUN = "Not run"


def read(root: Path, table: Table) -> str:
    """Returns the text between the table's markers."""
    return _split(root, table)[1]


def write(root: Path, table: Table, text: str) -> None:
    """Replaces the text between the table's markers."""
    before, _, after = _split(root, table)
    (root / table.page).write_text(before + text + after, encoding="utf-8")


def render(table: Table, checks: Sequence[Check], published: Mapping[str, Published]) -> str:
    """Returns the table with its caption. Results of different versions get a column for the version."""
    rows = [(row, published.get(check.name)) for check in checks for row in check.rows if row.table == table]
    results = [result for _, result in rows if result]

    header = list(table.columns)
    body = [_cells(row, result) for row, result in rows]
    if len({result.version for result in results}) > 1:
        header.append("Version")
        for cells, (_, result) in zip(body, rows, strict=True):
            cells.append(result.version if result else "")

    lines = "".join(f"| {' | '.join(cells)} |\n" for cells in [header, ["---"] * len(header), *body])
    return f"\n{_caption(results)}\n\n{lines}\n"


def _split(root: Path, table: Table) -> tuple[str, str, str]:
    opening = f"<!-- evidence: {table.name} -->"
    closing = f"<!-- /evidence: {table.name} -->"
    page = (root / table.page).read_text(encoding="utf-8")
    match = re.search(f"{opening}\n(.*?){closing}", page, re.DOTALL)
    if not match:
        raise EvidenceError(f"{table.page} has no place for a table; add the lines {opening} and {closing}")
    return page[: match.start(1)], match[1], page[match.end(1) :]


def _caption(results: Sequence[Published]) -> str:
    origins = dict.fromkeys(f"{result.version}, {result.seeds}".removesuffix(", ") for result in results)
    return textwrap.fill(f"Version {' and '.join(origins)}:", width=100) if origins else "No results yet:"


def _cells(row: Row, result: Published | None) -> list[str]:
    if result and result.rows is None:
        cells = [*row.labels, FAILED]
    else:
        cells = (result and result.cells(row)) or [*row.labels, NOT_RUN]
    return cells + [""] * (len(row.table.columns) - len(cells))
