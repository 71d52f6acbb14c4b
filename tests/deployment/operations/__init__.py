"""Tests the alert rules, the dashboard and the manifests against real servers. REDLOCKD names the binary."""

import sys
from pathlib import Path

# Makes `harness` and the Python client importable.
_TESTS = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(_TESTS), str(_TESTS.parent / "clients/python")]
