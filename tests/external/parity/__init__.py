"""Compares redlockd's default timeouts with redis-py's `Lock`. See tests/README.md."""

import sys
from pathlib import Path

# Makes `harness` importable.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
