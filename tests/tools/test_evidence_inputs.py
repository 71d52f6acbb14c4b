"""Tests which files of this repository count for each check of `make evidence`."""

import os
import re
import unittest
from collections.abc import Iterator
from pathlib import Path

import tomllib
from tools.evidence import simulation
from tools.evidence.__main__ import all_checks
from tools.evidence.inputs import hash_files, is_input

from machine import ROOT

USES = {check.name: check.uses for check in all_checks("1")}
FILES = list(hash_files(ROOT))

ALL = set(USES)
SIMULATIONS = {check.name for check in simulation.checks(1)}
ON_SERVERS = ALL - SIMULATIONS
IN_PYTHON = {"migration", "parity", "services", "steady"}


def discarded_by(name: str) -> set[str]:
    return {check for check, uses in USES.items() if is_input(name, uses)}


def files_in(path: Path) -> list[str]:
    prefix = os.path.relpath(path, ROOT)
    return [name for name in FILES if f"{name}/".startswith(f"{prefix}/") and not name.endswith(".md")]


def packages(directory: Path, section: str) -> Iterator[Path]:
    """Yields a package's directory, and those of the workspace's packages that `section` makes it compile."""
    yield directory
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["dependencies"]
    for name in tomllib.loads((directory / "Cargo.toml").read_text()).get(section, []):
        if "path" in workspace.get(name, {}):
            yield from packages(ROOT / workspace[name]["path"], "dependencies")


def imported_test_modules(name: str) -> Iterator[str]:
    """Yields the files of tests/servers that the file `name` names with `crate::` or `super::`."""
    file = ROOT / name
    parent = file.parents[1] if file.name == "mod.rs" else file.parent
    for start, path in re.findall(r"\b(crate|super)((?:::[a-z_]+)+)", file.read_text()):
        module = ROOT / "tests/servers" if start == "crate" else parent
        for part in path.split("::")[1:]:
            module = module.parent if part == "super" else module / part
            yield from files_in(module.with_suffix(".rs")) + files_in(module / "mod.rs")


class Inputs(unittest.TestCase):
    def test_a_change_discards_exactly_the_checks_that_depend_on_it(self) -> None:
        expected = {
            "unknown.txt": ALL,
            "crates/new/src/lib.rs": ALL,
            "tests/new/main.rs": ALL,
            "crates/engine/src/lib.rs": ALL,
            "crates/client/Cargo.toml": ALL,
            "lua/new.lua": ALL,
            "Cargo.lock": ALL,
            "README.md": set(),
            "docs/evidence.json": set(),
            "docs/deployment.md": {"conformance", "haproxy"},
            "docs/operations.md": {"cluster", "services"},
            "tests/sim/README.md": set(),
            "deploy/release.mk": set(),
            "src/main.rs": ON_SERVERS,
            "crates/client/src/lib.rs": ON_SERVERS,
            "clients/go/client.go": {"conformance", "haproxy"},
            "clients/node/index.js": {"conformance", "haproxy", "migration"},
            "clients/node/README.md": {"migration"},
            "tests/external/frameworks/node/run": {"migration"},
            "tests/sim/world/new.rs": SIMULATIONS,
            "tests/sim/sweep/mod.rs": {"sweep-leases", "sweep-changes", "sweep-callers", "mutants"},
            "tests/sim/mutants/hints.txt": {"mutants"},
            "tests/support/fake_redis/mod.rs": SIMULATIONS,
            "tests/support/oracle/mod.rs": ALL - IN_PYTHON - {"cluster", "conformance", "haproxy", "pauses"},
            "tests/support/proxy.rs": ON_SERVERS - IN_PYTHON,
            "tests/harness/proxy.py": IN_PYTHON,
            "tests/servers/faults/restarts/new.rs": {"restarts"},
            "tests/servers/api/json/cors.rs": set(),
        }
        for name, checks in expected.items():
            with self.subTest(name):
                self.assertEqual(discarded_by(name), checks)

    def test_every_used_path_exists(self) -> None:
        used = {path for uses in USES.values() for path in uses}

        self.assertEqual([path for path in used if not (ROOT / path).exists()], [])

    def test_the_simulations_count_every_crate_that_they_compile(self) -> None:
        _, *crates = packages(ROOT / "tests/sim", "dev-dependencies")

        self.assertIn(ROOT / "crates/types", crates)
        for name in (name for crate in set(crates) for name in files_in(crate / "src")):
            self.assertLessEqual(SIMULATIONS, discarded_by(name), name)

    def test_the_simulations_count_every_file_that_their_sources_include(self) -> None:
        included = []
        for name in FILES:
            if name.endswith(".rs") and is_input(name, simulation.USES):
                paths = re.findall(r'(?:#\[path = |include_\w+!\()"(.+?)"', (ROOT / name).read_text())
                included += [os.path.relpath((ROOT / name).parent / path, ROOT) for path in paths]

        self.assertIn("tests/support/oracle/mod.rs", included)
        self.assertEqual([name for name in included if not is_input(name, simulation.USES)], [])

    def test_a_check_counts_the_test_modules_that_its_tests_import(self) -> None:
        sources = [name for name in files_in(ROOT / "tests/servers") if name.endswith(".rs") and discarded_by(name)]
        imports = {(name, module) for name in sources for module in imported_test_modules(name)}

        missing = {(check, module) for name, module in imports for check in discarded_by(name) - discarded_by(module)}

        self.assertTrue(imports)
        self.assertEqual(missing, set())
