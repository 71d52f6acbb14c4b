"""Crosses each way to call the proxies with each silent fault, on a kernel network. See tests/README.md."""

import sys
from pathlib import Path

# Makes `harness` importable.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
