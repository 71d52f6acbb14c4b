"""How a lock can fail."""

from __future__ import annotations

# An error is read by people: whatever a server says beyond this is left out.
_LONGEST = 2_000


class Error(Exception):
    """Whatever this package raises."""


class Contended(Error):
    """Another caller has the lock, and the wait is over."""

    def __init__(self, name: str, owner: str = "", retry_after: float = 0.0) -> None:
        super().__init__(name, owner, retry_after)
        #: What the other caller has: of several names, the one that is in the way.
        self.name = name
        #: The public label of the holder; empty if it gave none.
        self.owner = owner
        #: In so many seconds the lock may be free at the earliest, if its holder does nothing.
        self.retry_after = retry_after

    def __str__(self) -> str:
        return f"{visible(self.name)}: {self.owner or 'a caller without a label'} holds the lock"


class Lost(Error):
    """The lease ended while the work went on: another caller may have the lock."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(name, detail)
        self.name = name
        #: Why it was lost.
        self.detail = detail

    def __str__(self) -> str:
        return f"{visible(self.name)}: the lease is lost: {self.detail}"


class Unavailable(Error):
    """No proxy, or no quorum of the nodes, answered in time. Trying again may help."""

    def __init__(self, detail: str, retry_after: float | None = None) -> None:
        super().__init__(detail, retry_after)
        self.detail = detail
        #: After so many seconds, if a proxy said so.
        self.retry_after = retry_after

    def __str__(self) -> str:
        return self.detail


class NotAllowed(Error):
    """The proxy does not know this caller, or it lacks a right."""


class Invalid(Error, ValueError):
    """A value is out of its bounds: the same request would be refused again."""


def visible(text: str) -> str:
    """A text from outside as it may stand on a terminal and in a log: on one line, and nothing moves the cursor."""
    line = "; ".join(part.strip() for part in text[:_LONGEST].split("\n") if part.strip())
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in line)
