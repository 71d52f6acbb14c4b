"""Tests the release files with the commands in docs/installation.md."""
