"""Runs the example program of each language."""

import sys

from harness import REPO, TIMEOUT, Sandbox, require

BUILT = REPO / "target/stubs"
#: Each language's command, and the unit that its flags need after a number of seconds.
PROGRAMS: dict[str, tuple[list[object], str]] = {
    "python": ([sys.executable, "-B", REPO / "examples/python/worker.py"], ""),
    "go": ([BUILT / "worker"], "s"),
}

EXIT_HELD = 1
EXIT_ERROR = 2
EXIT_LOST = 75
EXIT_INTERRUPTED = 130


class Worker:
    """A running program, whose lock has the name of its language."""

    def __init__(
        self,
        sandbox: Sandbox,
        language: str,
        urls: list[str],
        *flags: object,
        ttl: int,
        wait: int = 0,
        steps: int = 600,
    ) -> None:
        self.lock = language
        command, unit = PROGRAMS[language]
        options = ["--server", ",".join(urls), "--ttl", f"{ttl}{unit}", "--wait", f"{wait}{unit}", "--steps", steps]
        log = f"{language}-{len(list(sandbox.directory.glob(f'{language}-*.log')))}"
        self.process = sandbox.spawn(log, [*command, *options, *flags, self.lock], {"PYTHONPATH": str(BUILT)})

    def steps(self) -> int:
        """Returns the number of steps that the work has started."""
        return len(self.process.find(r"^step \d+ of \d+ with fencing token [1-9]\d*$"))

    def wait_until_working(self) -> None:
        self.process.wait_until(self.steps, f"the {self.lock} worker has its lock")

    def expect_exit(self, code: int, message: str) -> None:
        self.process.wait(TIMEOUT)
        output = self.process.log.read_text()
        is_expected = self.process.returncode == code and message in output
        require(is_expected, f"{self.lock} exits with {code} and {message!r}, not {self.process.returncode}:\n{output}")
