"""Raises an exception at each point of the client's code in turn, as a signal handler could."""

import errno
import itertools
import linecache
import sys
from pathlib import Path

import redlockd

PACKAGE = str(Path(redlockd.__file__).parent)


class TimeLimit(TimeoutError, ValueError, RuntimeError, KeyError, IndexError):
    """An exception that matches the client's handlers for I/O, parsing and thread errors."""

    def __init__(self):
        super().__init__(errno.ETIMEDOUT, "the time limit has passed")


class Injection:
    """A context manager that raises `error` at this thread's `position`-th call or line."""

    def __init__(self, position, error):
        self.error = error
        #: The file, function and line at which the error was raised, or `None`.
        self.place = None
        self._remaining = position
        self._entered_mutexes = set()

    def __enter__(self):
        sys.settrace(self._trace)

    def __exit__(self, *details):
        sys.settrace(None)

    def _trace(self, frame, event, argument):
        code = frame.f_code
        if not code.co_filename.startswith(PACKAGE) or self.place:
            return None
        if event in ("call", "line") and not self._is_leaving_mutex(frame):
            self._remaining -= 1
            if self._remaining < 0:
                self.place = Path(code.co_filename).name, code.co_name, frame.f_lineno
                raise self.error
        return self._trace

    def _is_leaving_mutex(self, frame):
        """Returns whether a built-in mutex is about to be unlocked. No signal arrives there."""
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
        if not line.strip().startswith("with self._") or not line.endswith("lock:\n"):
            return False
        key = id(frame), frame.f_lineno
        self._entered_mutexes ^= {key}
        return key not in self._entered_mutexes


def each_injection(error_class):
    """Yields one `Injection` per position, until the code ends before it reaches the position."""
    for position in itertools.count():
        injection = Injection(position, error_class())
        yield injection
        if injection.place is None:
            return
