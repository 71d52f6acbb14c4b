"""Tests the release files with the commands in docs/installation.md."""

import sys
from pathlib import Path

# Makes `harness` importable.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
