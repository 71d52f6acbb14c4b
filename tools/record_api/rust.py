"""Adds a commit to tests/compatibility/api/released.rs, from rustdoc's JSON output for that commit."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from . import ROOT
from .checks import checks
from .exceptions import Exceptions
from .index import Index, Json
from .record import Check, Record
from .syntax import Printer

HERE = Path(__file__).resolve().parent
TESTS = ROOT / "tests/compatibility/api"
RECORD = TESTS / "released.rs"
# The version of rustdoc's unstable JSON format that Rust 1.95 writes.
FORMAT_VERSION = 57


def read_api(commit: str) -> list[Json]:
    """Runs rustdoc on the libraries of a commit."""
    directory = ROOT / "target/api" / commit
    cargo = ["doc", "--locked", "--workspace", "--lib", "--no-deps"]
    environment = os.environ | {"RUSTDOC": str(HERE / "rustdoc")}
    subprocess.run([ROOT / "tools/cargo-at", commit, directory, *cargo], env=environment, check=True)
    crates = [json.loads(file.read_text()) for file in sorted(directory.glob("output/doc/*.json"))]
    versions = {crate["format_version"] for crate in crates}
    if versions != {FORMAT_VERSION}:
        sys.exit(f"rustdoc wrote JSON format {versions}, not {FORMAT_VERSION}; use Rust 1.95 or update {HERE}")
    return crates


def all_checks(index: Index, exceptions: Exceptions) -> Iterator[Check]:
    """Yields an import of every public path, and the statements that check each item."""
    for module, names in index.exports.items():
        for name in names:
            if not exceptions.lists(f"{module}::{name}", "removed"):
                yield Check(module, is_import=True, code=name)

    for key in list(index.paths):
        module = index.path(key).rpartition("::")[0]
        for statement in checks(Printer(index, index.items[key]), exceptions):
            yield Check(module, is_import=False, code=statement)


def recorded_commits() -> list[str]:
    return list(Record(RECORD.read_text()).checks_by_commit)


def record_rust(commit: str) -> None:
    """Records a commit, and replaces its earlier checks."""
    exceptions = Exceptions(TESTS / f"commit_{commit}.exceptions")

    record = Record(RECORD.read_text())
    record.checks_by_commit[commit] = set(all_checks(Index(read_api(commit), record), exceptions))
    exceptions.require_all_matched()
    RECORD.write_text(record.source())
