"""Tests the helpers for gRPC stubs in examples/. `make test-stubs` builds them, and REDLOCKD names the binary."""

import sys
from pathlib import Path

# Makes `harness` importable.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
