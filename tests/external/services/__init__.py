"""Tests redlockd on imitations of hosted services, and on real compatible servers."""
