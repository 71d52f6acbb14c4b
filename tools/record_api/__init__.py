"""Records the public API of a commit in all five languages. Run `make record-api COMMIT=..`."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
