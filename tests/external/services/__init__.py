"""Tests redlockd on imitations of hosted services, and on real compatible servers."""

import sys
from pathlib import Path

# Makes `harness` importable.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
