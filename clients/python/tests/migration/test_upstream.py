"""Runs the unchanged tests of redis-py's locks and of RedBeat's scheduler against the drop-in."""

import contextlib
import importlib.metadata
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path

from redis_servers import Deployment

HERE = Path(__file__).parent
#: Some of the tests allow only 50 ms for a call, so an unexpected failure is repeated.
MAX_RUNS = 3
FILES = {
    "redis": ["tests/test_lock.py", "tests/test_asyncio/test_lock.py"],
    "celery-redbeat": ["tests/basecase.py", "tests/test_scheduler.py"],
}


def download(package):
    """Returns the source distribution of the installed version of a package."""
    requirement = f"{package}=={importlib.metadata.version(package)}"
    directory = Path(sys.prefix, "sources", requirement)
    if not any(directory.glob("*.tar.gz")):
        options = ["--quiet", "--no-deps", "--no-binary", package, "--dest", directory]
        subprocess.run([sys.executable, "-m", "pip", "download", *options, requirement], check=True)
    return next(directory.glob("*.tar.gz"))


def extract_tests(package, directory):
    source = download(package)
    with tarfile.open(source) as archive:
        for name in FILES[package]:
            path = directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.with_name("__init__.py").touch()
            path.write_bytes(archive.extractfile(f"{source.name.removesuffix('.tar.gz')}/{name}").read())
    shutil.copy(HERE / "upstream_fixtures.py", directory / "tests/conftest.py")


class Upstream(unittest.TestCase):
    def check(self, package):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        deployment = self.enterContext(contextlib.closing(Deployment()))
        deployment.port = deployment.start_redis()  # The tests call FLUSHALL, which must spare the proxy.
        extract_tests(package, directory)
        lines = (HERE / "upstream_failures.txt").read_text().splitlines()
        excused = {line for line in lines if not line.startswith("#")}

        for stage in ("redis", "both", "redlockd"):
            outcomes = {}
            pending = ["tests"]
            for _ in range(MAX_RUNS):
                output = self.run_pytest(pending, directory, deployment.environment(stage))
                outcomes.update(json.loads((directory / "outcomes.json").read_text()))
                failed = [test for test, has_passed in outcomes.items() if not has_passed]
                pending = [test for test in failed if stage != "redlockd" or test.rpartition("::")[2] not in excused]
                if not pending:
                    break
                print("unexpected failures:", *pending, flush=True)

            print(f"{package} in the stage {stage}: {sum(outcomes.values())} of {len(outcomes)} passed", flush=True)
            with self.subTest(stage):
                self.assertFalse(pending, output)

    def run_pytest(self, tests, directory, environment):
        command = [sys.executable, "-m", "pytest", "-q", "--rootdir=.", "--asyncio-mode=auto", "--tb=short", *tests]
        run = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=600)
        self.assertIn(run.returncode, (0, 1), run.stdout + run.stderr)
        return run.stdout

    def test_redis_py(self):
        self.check("redis")

    def test_redbeat(self):
        self.check("celery-redbeat")
