"""Compares redlockd's default settings with redis-py's `Lock`. See tests/README.md."""
