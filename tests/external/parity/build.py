"""One version of redlockd: its proxy and its clients."""

import importlib.util
import sys
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from harness import REPO


@dataclass(frozen=True)
class Build:
    binary: Path
    #: The source tree that has the Python client.
    source: Path = REPO

    @property
    def bench(self) -> Path:
        """The program whose `holder` command holds leases with the Rust client."""
        return self.binary.with_name("redlockd-bench")

    @property
    def python_client(self) -> Path:
        return self.source / "clients/python/redlockd/__init__.py"

    def missing_files(self) -> list[Path]:
        return [file for file in (self.binary, self.bench, self.python_client) if not file.is_file()]

    def import_client(self) -> ModuleType:
        """Imports the Python client under its own name, since the harness imports the current one."""
        spec = importlib.util.spec_from_file_location("redlockd_under_test", self.python_client)
        assert spec is not None and spec.loader is not None

        module = importlib.util.module_from_spec(spec)
        sys.modules[spec.name] = module
        spec.loader.exec_module(module)
        return module
