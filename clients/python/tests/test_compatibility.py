"""Programs written against earlier versions of the public API."""

import os
import subprocess
import sys
import unittest
from pathlib import Path

from cluster import Cluster


class PinnedProgram(unittest.TestCase):
    def test_program_of_commit_04e3ea4_runs_unchanged(self):
        with Cluster() as cluster:
            command = [sys.executable, str(Path(__file__).with_name("program_04e3ea4.py"))]
            environment = {**os.environ, "REDLOCKD_SERVER": cluster.url}
            result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
        self.assertEqual((result.stdout, result.stderr, result.returncode), ("ok\n", "", 0))


if __name__ == "__main__":
    unittest.main()
