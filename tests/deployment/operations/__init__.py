"""Tests the alert rules, the dashboard and the manifests against real servers. REDLOCKD names the binary."""

import sys
from pathlib import Path

# Makes `harness` importable.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
