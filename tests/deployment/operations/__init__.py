"""Tests the alert rules, the dashboard and the manifests against real servers. REDLOCKD names the binary."""
