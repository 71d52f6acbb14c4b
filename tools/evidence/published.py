"""Keeps the latest result of each check in the repository, with the code that it is for."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from .model import Row

FILE = "docs/evidence.json"


@dataclass(frozen=True)
class Published:
    version: str
    #: The hash of the check's inputs and commands.
    fingerprint: str
    seeds: str
    #: The cells of each row, separated by " | ". `None` means that the check failed.
    rows: list[str] | None

    def cells(self, row: Row) -> list[str] | None:
        """Returns the row's cells, or `None` if no stored row has its labels and width."""
        for line in self.rows or []:
            cells = line.split(" | ")
            if cells[: len(row.labels)] == list(row.labels) and len(cells) == len(row.table.columns):
                return cells
        return None


def load(root: Path) -> dict[str, Published]:
    """Returns the results by the name of their check."""
    stored = json.loads((root / FILE).read_text(encoding="utf-8"))
    return {name: Published(**fields) for name, fields in stored.items()}


def save(root: Path, results: Mapping[str, Published]) -> None:
    stored = {name: asdict(results[name]) for name in sorted(results)}
    (root / FILE).write_text(json.dumps(stored, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
