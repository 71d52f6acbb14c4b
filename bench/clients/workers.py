"""Installs the pinned peer libraries and builds the workers, all under target/."""

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

from servers import ROOT

SOURCES = ROOT / "bench/clients"
BUILD = ROOT / "target/bench-clients"
BUILD_TIMEOUT = 900


def build_worker(language: str, side: str) -> list[str]:
    """Builds a language's worker once, and returns the command that runs one of its sides."""
    BUILD.mkdir(parents=True, exist_ok=True)
    if language == "java":
        # Each side has its own main class, so that `check` can compile ours without Redisson.
        return [*_build_java(), f"{side.capitalize()}Worker"]
    if language in ("python", "asyncio"):
        script = SOURCES / "python" / ("worker.py" if language == "python" else "asyncio_worker.py")
        return ["env", f"PYTHONPATH={ROOT}/clients/python", install_python(), str(script), side]
    return [*{"node": _build_node, "go": _build_go}[language](), side]


def build_go_program(package: Path, name: str) -> list[str]:
    """Builds the Go package in a directory, and returns the command that runs it."""
    binary = BUILD / name
    command = ("go", "build", "-C", package, "-modcacherw", "-buildvcs=false", "-o", binary, ".")
    _run(*command, GOCACHE=f"{ROOT}/target/go/cache", GOMODCACHE=f"{ROOT}/target/go/mod")
    return [str(binary)]


@functools.cache
def build_java_client() -> str:
    """Builds the Java client and its `conformance` driver once, and returns their class path."""
    return subprocess.check_output([ROOT / "clients/java/build-conformance"], text=True, timeout=BUILD_TIMEOUT).strip()


def _run(*command: str | Path, **variables: str) -> None:
    subprocess.run(command, check=True, stdout=sys.stderr, env={**os.environ, **variables}, timeout=BUILD_TIMEOUT)


@functools.cache
def install_python() -> str:
    """Installs the Python packages once, and returns the interpreter that has them."""
    venv, requirements = BUILD / "python", SOURCES / "python/requirements.txt"
    installed = venv / "installed"
    if not installed.exists() or installed.read_text() != requirements.read_text():
        _run(sys.executable, "-m", "venv", "--clear", venv)
        _run(venv / "bin/pip", "install", "--quiet", "--disable-pip-version-check", "-r", requirements)
        shutil.copy(requirements, installed)
    return f"{venv}/bin/python"


@functools.cache
def _build_node() -> list[str]:
    _run(ROOT / "clients/node/tools/install", SOURCES / "node", BUILD / "node")
    return ["env", f"NODE_PATH={BUILD}/node/node_modules", "node", f"{SOURCES}/node/worker.mjs"]


@functools.cache
def _build_go() -> list[str]:
    return build_go_program(SOURCES / "go", "go-worker")


@functools.cache
def _build_java() -> list[str]:
    java, classes = ROOT / "clients/java", BUILD / "java"
    client = build_java_client()
    _run(java / "maven", "--quiet", "--file", SOURCES / "java/pom.xml", "-Ppeer", "exec:exec")
    class_path = f"{classes}:{client}:{(classes / 'classpath').read_text().strip()}"
    _run("javac", "-proc:none", "-cp", class_path, "-d", classes, *SOURCES.glob("java/*.java"))
    return ["java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", class_path]
