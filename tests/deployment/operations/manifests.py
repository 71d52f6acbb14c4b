"""Loads the shipped manifests."""

import json
import re
from pathlib import Path
from typing import Any

import yaml

from harness import REPO, require, run

Document = dict[str, Any]

CHART = REPO / "deploy/helm/redlockd"
BASE = REPO / "deploy/kubernetes"
SMALL = REPO / "deploy/kubernetes-small"
RULES = REPO / "deploy/prometheus/alerts.yml"

REQUIRED_VALUES: Document = {
    "image": {"repository": "registry.example/redlockd"},
    "redis": {"urls": ["redis://redis.example:6379"]},
}
SECURE_VALUES: Document = {"tls": {"secretName": "certificate"}, "accessSecret": {"name": "access"}}
MONITORING_VALUES: Document = {
    "podMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
}


def documented_values(heading: str) -> Document:
    """Returns the first YAML block below a heading of the chart's README."""
    page = (CHART / "README.md").read_text()
    (block,) = re.findall(rf"# {heading}\n.*?```yaml\n(.*?)```", page, re.DOTALL)
    return dict(yaml.safe_load(block))


def render_chart(folder: Path = CHART, /, **values: object) -> list[Document]:
    text = run("helm", "template", "locks", folder, "--values", "-", stdin=json.dumps(REQUIRED_VALUES | values))
    return [document for document in yaml.safe_load_all(text) if document]


def kustomize(directory: Path) -> list[Document]:
    return list(yaml.safe_load_all(run("kustomize", "build", directory)))


def compose_services() -> Document:
    return dict(yaml.safe_load((REPO / "docker-compose.yml").read_text())["services"])


def only(kind: str, documents: list[Document]) -> Document:
    (document,) = (document for document in documents if document["kind"] == kind)
    return document


def proxy_pod(documents: list[Document]) -> Document:
    return dict(only("Deployment", documents)["spec"]["template"])


def mount_config(documents: list[Document], secrets: dict[str, dict[str, str]], directory: Path) -> list[str]:
    """Writes the chart's volume to `directory`/volume, and returns the proxy's arguments with that path."""
    pod = proxy_pod(documents)["spec"]
    (container,) = pod["containers"]
    mount = container["volumeMounts"][0]
    config_source, *secret_sources = pod["volumes"][0]["projected"]["sources"]
    volume = directory / "volume"
    volume.mkdir()

    config_map = only("ConfigMap", documents)
    require(config_source["configMap"]["name"] == config_map["metadata"]["name"], "the pod mounts the ConfigMap")
    for name, text in config_map["data"].items():
        (volume / name).write_text(text.replace(mount["mountPath"], str(volume)))

    for source in secret_sources:
        for item in source["secret"]["items"]:
            (volume / item["path"]).write_text(secrets[source["secret"]["name"]][item["key"]])
    return [argument.replace(mount["mountPath"], str(volume)) for argument in container["args"]]
