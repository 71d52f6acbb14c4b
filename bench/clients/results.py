"""The result of a row, its verdict, and the JSON report."""

import json
from pathlib import Path
from typing import Literal, NamedTuple


class Result(NamedTuple):
    """The measurements and thresholds of one row. The README describes the fields."""

    name: str
    title: str
    unit: str
    value: float
    baseline: float
    ratio: float
    range: tuple[float, float]
    required: float
    goal: float
    better: Literal["higher", "lower"]

    def verdict(self) -> str:
        """Returns the strictest threshold that the ratio meets, in words."""
        for threshold, verdict in ((self.goal, "met"), (self.required, "requirement met")):
            if self.ratio >= threshold if self.better == "higher" else self.ratio <= threshold:
                return verdict
        return "missed"

    def format_comparison(self) -> str:
        """Returns the table cells for the ratio, its range, both thresholds and the verdict."""
        sign, digits = ("≥", 2) if self.better == "higher" else ("≤", 3)
        low, high = self.range
        return (
            f"{self.ratio:.{digits}f} | {low:.{digits}f}\N{EN DASH}{high:.{digits}f} "
            f"| {sign} {self.required:g} | {sign} {self.goal:g} | {self.verdict()}"
        )


def write_json(path: Path, results: list[Result]) -> None:
    """Writes the results as an array with one object per row."""
    rows = [{**result._asdict(), "verdict": result.verdict()} for result in results]
    path.write_text(json.dumps(rows, indent=2) + "\n")
