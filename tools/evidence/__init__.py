"""Runs the checks behind docs/evidence.md, and writes its tables."""
