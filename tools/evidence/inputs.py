"""Decides which files can change a check's result, and hashes them.

A file counts for every check unless this module excludes it, so an unknown file discards all
results. A check names the excluded paths that it does use.
"""

import hashlib
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

#: The code of `redlockd` that the simulation does not compile. The manifests are not listed, because
#: each can enable a feature of a shared dependency.
PROXY = (
    "build.rs",
    "crates/cli/src",
    "crates/client/src",
    "crates/format/src",
    "crates/server/src",
    "proto",
    "src",
    "tools/programs.mk",
)
LOAD_GENERATOR = ("bench/src",)
RUST_KIT = (*PROXY, "tests/support")
PYTHON_KIT = (*PROXY, "tests/harness", "tests/requirements.txt")

#: The paths that at least one check does not use.
EXCLUDED = (
    *RUST_KIT,
    *PYTHON_KIT,
    *LOAD_GENERATOR,
    # The manual, and the code that writes its tables
    "LICENSE",
    "docs",
    "tools/evidence",
    # Clients, examples and benchmarks
    "bench/bench.mk",
    "bench/clients",
    "bench/micro/build.rs",
    "bench/micro/instructions-dev.toml",
    "bench/micro/instructions.toml",
    "bench/micro/src",
    "clients",
    "examples",
    "tools/performance_chart.py",
    # Packaging
    ".dockerignore",
    "Dockerfile",
    "deploy",
    "docker-compose.yml",
    "tools/deb",
    "tools/pgo",
    "tools/release",
    # CI and linters
    ".ci",
    ".git-blame-ignore-revs",
    ".github",
    ".luacheckrc",
    "clippy.toml",
    "deny.toml",
    "rustfmt.toml",
    "tests/quick-servers.txt",
    "tests/quick-sim.txt",
    "tests/ruff.toml",
    "tests/suites.mk",
    "tools/cross-check",
    "tools/help.awk",
    "tools/lint.mk",
    "tools/record_api",
    "tools/ruff.toml",
    "tools/run-ignored",
    "tools/run-listed",
    "tools/run-suites",
    # Tests
    "bench/tests",
    "crates/proto/tests",
    "tests/clients",
    "tests/compatibility",
    "tests/deployment",
    "tests/external",
    "tests/fuzz",
    "tests/paused",
    "tests/servers",
    "tests/sim",
    "tests/sim/mutants",
    "tests/sim/sweep",
    "tests/support/fake_redis",
    "tests/support/oracle",
    "tests/tools",
    "tools/cargo-at",
)


def is_input(name: str, uses: Sequence[str]) -> bool:
    """Returns whether the file counts for a check with these `uses`. The closest listed path decides."""
    if name.endswith(".md"):
        return name in uses

    path = name
    while path:
        if path in uses:
            return True
        if path in EXCLUDED:
            return False
        path = path.rpartition("/")[0]
    return True


def hash_files(root: Path) -> dict[str, bytes]:
    """Returns the hash of each file in the working tree, including uncommitted changes and new files."""
    listing = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=root)
    names = [name for name in os.fsdecode(listing).split("\0") if (root / name).is_file()]
    return {name: hashlib.sha256((root / name).read_bytes()).digest() for name in names}


def hash_inputs(files: Mapping[str, bytes], uses: Sequence[str]) -> str:
    """Combines those results of `hash_files` that count for a check with these `uses`."""
    digest = hashlib.sha256()
    for name in sorted(files):
        if is_input(name, uses):
            digest.update(os.fsencode(name) + b"\0" + files[name])
    return digest.hexdigest()[:12]
