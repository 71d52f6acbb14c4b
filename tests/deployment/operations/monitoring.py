"""Evaluates the alert rules and the dashboard's queries with promtool."""

import json
import re
from collections.abc import Mapping
from pathlib import Path

from harness import REPO, run

from .manifests import RULES, Document

#: The series that depend on the speed of the machine.
TIMINGS = re.compile(r"_clock_|node_request_duration")
COUNTER = re.compile(r"_(total|count|sum|bucket)\b")
TARGET = 'job="redlockd",instance="proxy"'


def series(name: str, values: str, target: str = TARGET) -> Document:
    metric, _, labels = name.rstrip("}").partition("{")
    return {"series": f"{metric}{{{target},{labels}}}", "values": values}


def repeat(before: Mapping[str, float], after: Mapping[str, float], target: str = TARGET) -> list[Document]:
    """Returns series that repeat the change between two scrapes 20 times."""
    inputs = []
    for name, value in after.items():
        if not TIMINGS.search(name):
            step = value - before.get(name, 0) if COUNTER.search(name) else 0
            inputs.append(series(name, f"{value:f}+{step:f}x20", target))
    return inputs


def panels() -> list[Document]:
    return list(json.loads((REPO / "deploy/grafana/redlockd.json").read_text())["panels"])


def tiles() -> list[Document]:
    return [panel for panel in panels() if panel["type"] == "stat"]


def query_of(target: Document) -> str:
    return str(target["expr"]).replace("$proxy", ".*").replace("$__rate_interval", "4m")


def tile_query(title: str) -> str:
    (tile,) = (tile for tile in tiles() if tile["title"] == title)
    return query_of(tile["targets"][0])


def expect(query: str, samples: Mapping[str, float], time: str = "20m") -> Document:
    """Returns a check that `query` has exactly these values, by label set."""
    expected = [{"labels": labels, "value": value} for labels, value in samples.items()]
    return {"expr": query, "eval_time": time, "exp_samples": expected}


def run_rule_tests(directory: Path, tests: list[Document], interval: str = "1m") -> None:
    """Runs cases in the format of alerts_test.yml. The rules are evaluated once per `interval`."""
    file = directory / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": tests}))
    run("promtool", "test", "rules", file)
