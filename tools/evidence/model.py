"""The tables of the manual, and the checks that fill them."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass


class EvidenceError(Exception):
    """A reason why figures cannot be published."""


@dataclass(frozen=True)
class Table:
    #: The name in the page's `<!-- evidence: NAME -->` marker.
    name: str
    columns: tuple[str, ...]
    page: str = "docs/evidence.md"


@dataclass(frozen=True)
class Row:
    table: Table
    #: The leading cells, which the row also has without a result.
    labels: Sequence[str]
    #: Returns the other cells, from the output of one or more of the check's commands.
    parse: Callable[[str], list[str]]


@dataclass(frozen=True)
class Check:
    name: str
    #: Each command's output is stored separately, so a run can resume between two of them.
    commands: Sequence[str]
    rows: Sequence[Row]
    #: The paths that count for this check although `inputs.EXCLUDED` covers them.
    uses: Sequence[str]
    #: The seeds for the table's caption, such as "seeds 1 to 500".
    seeds: str = ""

    def parse(self, output: str) -> list[list[str]]:
        # A build tool's colour code can directly precede a figure.
        text = re.sub(r"\x1b\[[\d;]*m", "", output)
        return [[*row.labels, *row.parse(text)] for row in self.rows]


def tables_of(checks: Iterable[Check]) -> list[Table]:
    return list(dict.fromkeys(row.table for check in checks for row in check.rows))
