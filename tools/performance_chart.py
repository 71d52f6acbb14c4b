"""Draws the chart in docs/performance.md from the results of `make bench` and `make bench-clients`.

Usage: python3 tools/performance_chart.py RESULTS_JSON CLIENTS_JSON > docs/performance.svg
"""

import json
import math
import sys
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

WIDTH, LABEL_WIDTH, TOP, ROW_HEIGHT = 760, 350, 62, 26
#: The ratios on the logarithmic axis.
TICKS = (0.125, 0.25, 0.5, 1, 2, 4, 8, 16)
#: The label of each target that is compared with rslock.
TARGETS = {"stream": "Session", "tonic": "Unary calls from tonic"}
#: The rows of bench/clients/run that use the main deployment on loopback.
CLIENT_ROWS = ("python-1", "python-16", "asyncio", "node", "go", "java", "node-redlock")


class Bar(NamedTuple):
    """The throughput of redlockd divided by that of another system."""

    label: str
    ratio: float


def suite_bars(results: dict[str, Any]) -> list[Bar]:
    """Returns the comparisons with rslock."""
    bars = []
    for target, label in TARGETS.items():
        for row in results["rows"]:
            if row["target"] == target and row["ratio_to_rslock"]:
                clients = "1 client" if row["clients"] == 1 else f"{row['clients']} clients"
                bars.append(Bar(f"{label} vs. rslock, {clients}", row["ratio_to_rslock"]))
    return bars


def client_bars(rows: list[dict[str, Any]]) -> list[Bar]:
    """Returns the loopback comparisons of the client libraries with their languages' Redlock libraries."""
    # `--callers` appends `@` and the number of callers to a name.
    shown = (row for row in rows if row["name"].partition("@")[0] in CLIENT_ROWS)
    return [Bar(row["title"].replace(" over ", " vs. ").replace("caller", "client"), row["ratio"]) for row in shown]


def require_main_deployment(results: dict[str, Any]) -> None:
    """Raises `ValueError` unless the comparisons with rslock used the servers that the chart names."""
    node_counts = {row["setup"]["nodes"] for row in results["rows"] if row["target"] in TARGETS}
    if node_counts != {3} or "--quorum-counter" in results["run"]["command"]:
        raise ValueError("they are not for three nodes and a counter server")


def x_position(ratio: float) -> float:
    """Returns the horizontal position of a ratio. Ratios beyond the axis end at its edge."""
    share = math.log(ratio / TICKS[0]) / math.log(TICKS[-1] / TICKS[0])
    return round(LABEL_WIDTH + (WIDTH - LABEL_WIDTH - 20) * min(max(share, 0.0), 1.0), 1)


def draw(bars: list[Bar]) -> str:
    """Returns an SVG document in which each bar extends from 1 to its ratio."""
    bottom = TOP + ROW_HEIGHT * len(bars)
    title = "Throughput of redlockd divided by that of other systems"
    subtitle = "Three nodes and a counter server, on loopback"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 30}" role="img" '
        'font-family="sans-serif" font-size="13">',
        f"<title>{title}</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="12" y="24" font-size="15" font-weight="bold">{title}</text>',
        f'<text x="12" y="44">{subtitle}</text>',
    ]
    for tick in TICKS:
        x, color = x_position(tick), "#333" if tick == 1 else "#ddd"
        parts.append(f'<path d="M{x} {TOP - 4}V{bottom}" stroke="{color}"/>')
        parts.append(f'<text x="{x}" y="{bottom + 18}" text-anchor="middle">{tick}</text>')
    for index, bar in enumerate(bars):
        y = TOP + ROW_HEIGHT * index
        left, right = sorted((x_position(1), x_position(bar.ratio)))
        color = "#0072b2" if bar.ratio >= 1 else "#d55e00"
        parts.append(f'<text x="{LABEL_WIDTH - 12}" y="{y + 14}" text-anchor="end">{escape(bar.label)}</text>')
        parts.append(f'<rect x="{left}" y="{y}" width="{right - left:.1f}" height="18" fill="{color}"/>')
        parts.append(f'<text x="{right + 6:.1f}" y="{y + 14}">{bar.ratio:.2f}</text>')
    return "\n".join([*parts, "</svg>"])


def main() -> None:
    """Prints the chart for the two result files on the command line."""
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    try:
        suite, clients = (json.loads(Path(name).read_text(encoding="utf-8")) for name in sys.argv[1:])
        require_main_deployment(suite)
        print(draw(suite_bars(suite) + client_bars(clients)))
    except (OSError, ValueError, KeyError) as error:
        sys.exit(f"error: cannot read the results ({error!r}); run `make bench bench-clients` without ARGS")


if __name__ == "__main__":
    main()
