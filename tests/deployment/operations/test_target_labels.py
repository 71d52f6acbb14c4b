"""Repeats the rule tests and the dashboard's queries with the labels that Prometheus adds to a target."""

import json
import re
import zlib
from collections.abc import Iterable

import yaml

from harness import PATIENT, REPO, SandboxTest, one_server

from .manifests import RULES, Document
from .monitoring import expect, panels, query_of, run_rule_tests, series

Labels = dict[str, str]

#: The metrics' own labels, as the manual lists them.
OWN_LABELS = {
    label
    for cell in re.findall(r"^\| `redlock_\w+` \| \w+ \| ([^|]*)\|", (REPO / "docs/metrics.md").read_text(), re.M)
    for label in re.findall(r"\w+", cell)
}
#: The target labels that differ between the proxies of one installation.
PROXY_LABELS = {"pod", "pod_template_hash", "node", "host", "hostname", "zone", "version"}
PROXY_LABELS |= {"kubernetes_pod_name", "controller_revision_hash", "replica", "rack", "az"}
#: The usual target labels, and one that no rule can know.
EXTRA_LABELS = (PROXY_LABELS | {"namespace", "team"}) - OWN_LABELS


def cases() -> list[Document]:
    return list(yaml.safe_load(RULES.with_name("alerts_test.yml").read_text())["tests"])


def labels_of(selector: str) -> Labels:
    return dict(re.findall(r'(\w+)="([^"]*)"', selector))


def format_labels(labels: Labels) -> str:
    return "{" + ",".join(f"{name}={json.dumps(value)}" for name, value in labels.items()) + "}"


def add_target_labels(labels: Labels, names: Iterable[str], value: str = "production") -> Labels:
    """Adds target labels as a scrape does. Without `instance`, it adds only those of the installation."""
    result = dict(labels)
    for name in names:
        if name in PROXY_LABELS and "instance" not in labels:
            continue
        if name in labels and name not in OWN_LABELS:
            continue
        if name in labels:
            result[f"exported_{name}"] = labels[name]
        result[name] = f"{name}-of-{labels['instance']}" if name in PROXY_LABELS else value
    return result


def relabel(inputs: list[Document], names: Iterable[str], value: str = "production") -> list[Document]:
    relabelled = []
    for entry in inputs:
        metric = entry["series"].partition("{")[0]
        labels = add_target_labels(labels_of(entry["series"]), names, value)
        relabelled.append(entry | {"series": metric + format_labels(labels)})
    return relabelled


def input_labels(case: Document) -> set[str]:
    return {name for entry in case["input_series"] for name in labels_of(entry["series"])}


def has_proxy(case: Document) -> bool:
    return any('job="redlockd"' in entry["series"] for entry in case["input_series"])


def with_target_labels(case: Document, names: set[str]) -> Document:
    """Returns a case whose targets and expected alerts have more labels, but the same annotations."""

    def relabel_alert(alert: Document) -> Document:
        # A rule that aggregates over one of these labels drops the target label of that name too.
        aggregated = {"outcome", "reason"} & input_labels(case) - set(alert["exp_labels"])
        return alert | {"exp_labels": add_target_labels(alert["exp_labels"], names - aggregated)}

    checks = [
        check | {"exp_alerts": [relabel_alert(alert) for alert in check["exp_alerts"]]}
        for check in case.get("alert_rule_test", [])
    ]
    name = f"{case['name']}, with {sorted(names)}"
    return case | {"name": name, "input_series": relabel(case["input_series"], names), "alert_rule_test": checks}


class Rules(SandboxTest):
    def test_every_case_with_all_target_labels(self) -> None:
        self.assertLessEqual({"group", "node", "outcome"}, OWN_LABELS)
        tests = [with_target_labels(case, EXTRA_LABELS | OWN_LABELS) for case in cases() if has_proxy(case)]
        run_rule_tests(self.directory, tests)

    def test_every_case_with_one_of_its_labels_renamed(self) -> None:
        tests = []
        for case in cases():
            names = input_labels(case) & OWN_LABELS
            if len(names) > 1:
                tests += [with_target_labels(case, {name}) for name in sorted(names)]
        run_rule_tests(self.directory, tests)

    def test_all_cases_as_installations_of_one_job(self) -> None:
        """All use the same addresses, and each must raise exactly its own alerts."""
        tests: dict[str, Document] = {}
        for number, case in enumerate(filter(has_proxy, cases())):
            empty = {"interval": case["interval"], "input_series": [], "promql_expr_test": []}
            test = tests.setdefault(case["interval"], empty)
            namespace = f"case-{number}"
            test["input_series"] += relabel(case["input_series"], ["namespace"], namespace)

            for check in case.get("alert_rule_test", []):
                labels = {"alertname": check["alertname"], "alertstate": "firing", "namespace": namespace}
                alerts = {"ALERTS" + format_labels(labels | alert["exp_labels"]): 1 for alert in check["exp_alerts"]}
                test["promql_expr_test"].append(expect("ALERTS" + format_labels(labels), alerts, check["eval_time"]))
        run_rule_tests(self.directory, list(tests.values()))


class Dashboard(SandboxTest):
    def test_target_labels_change_no_result(self) -> None:
        """Two proxies with plain labels and two with all target labels export the same values."""
        access = self.directory / "access.toml"
        access.write_text("anybody = { operate = true }")
        optional = ["--metrics-prefixes", "a/,b/", "--access-file", access, "--access-protect-metrics=true"]
        names = one_server(self.sandbox, *PATIENT, *optional).proxy.scrape()
        plain = []
        for instance in ("p1", "p2"):
            for name in ["up", *names]:
                # The steps differ between series, so that a query that selects the wrong ones has another result.
                bound = labels_of(name).get("le")
                step = min(float(bound), 1000) * 1000 if bound else zlib.crc32(name.encode()) % 100
                plain.append(series(name, f"1+{step:f}x5", f'job="redlockd",instance="{instance}",copy="plain"'))

        copies = [entry | {"series": entry["series"].replace('"plain"', '"labelled"')} for entry in plain]
        inputs = plain + relabel(copies, EXTRA_LABELS | OWN_LABELS)

        checks = []
        for target in (target for panel in panels() for target in panel.get("targets", [])):
            legend = ",".join(re.findall(r"{{(\w+)}}", target["legendFormat"]))
            query = query_of(target)
            self.assertIn('instance=~".*"', query)
            expected, actual = (
                f"round(sum by ({legend}) ({query}), 0.0001)".replace('instance=~".*"', f'copy="{copy}"')
                for copy in ("plain", "labelled")
            )
            checks.append(expect(f"absent({expected}) or ({expected} unless {expected} == {actual})", {}, "5m"))
        run_rule_tests(self.directory, [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}])
