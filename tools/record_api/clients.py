"""Records the API of the client libraries.

Go, Python and Java have one record each. A release replaces it only after passing the check against
it, so the new record protects everything that the old one did.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from . import ROOT
from .node import record_node

CLIENTS = ROOT / "clients"
GO_PACKAGES = (".", "gocronlock", "redlockdtest")
# SigTest reports this overridden default method of a Spring interface as removed.
JAVA_OMITTED_METHOD = " setRenewalTaskScheduler("


def record_clients(commit: str) -> None:
    with tempfile.TemporaryDirectory(prefix="redlockd-api-") as directory:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)

        released = Path(directory) / "clients"
        record_go(released / "go")
        record_python(released / "python")
        record_java(released / "java")
        record_node(released / "node", commit)


def record_go(release: Path) -> None:
    client = CLIENTS / "go"
    _run(client, "./check-api", release)

    recorder = 'source ./environment && go run ./internal/recordapi "$@"'
    _run(client, "bash", "-c", recorder, "recordapi", release, client / "testdata/api", *GO_PACKAGES)

    # Fails if the recorder has missed a package or a declaration. Programs have no API.
    for programs in ("cmd", "examples"):
        shutil.rmtree(release / programs)
    _run(client, "./check-api", "--exact", release)


def record_python(release: Path) -> None:
    tests = CLIENTS / "python/tests"
    venv = ROOT / "target/api/venv"
    [griffe] = (line for line in (tests / "requirements.txt").read_text().splitlines() if line.startswith("griffe"))
    _run(ROOT, sys.executable, "-m", "venv", venv)
    _run(ROOT, venv / "bin/pip", "install", "--quiet", "--disable-pip-version-check", griffe)

    for action in ("check", "record"):
        _run(tests, venv / "bin/python", "api_record.py", action, release)


def record_java(release: Path) -> None:
    client = CLIENTS / "java"
    records = [record.relative_to(client) for record in sorted(client.glob("*/api.sig"))]
    for record in records:
        shutil.copyfile(client / record, release / record)

    goals = [f"jakarta.tck:sigtest-maven-plugin:{goal}" for goal in ("check", "generate")]
    libraries = ",".join(record.parent.name for record in records)
    _run(release, client / "maven", "-Dapi", "--projects", libraries, "compile", *goals)

    for record in records:
        lines = (release / record).read_text().splitlines(keepends=True)
        (client / record).write_text("".join(line for line in lines if JAVA_OMITTED_METHOD not in line))


def _run(directory: Path, *command: str | Path) -> None:
    subprocess.run(command, cwd=directory, check=True)
