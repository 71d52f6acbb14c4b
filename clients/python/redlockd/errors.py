"""Exceptions raised by the client."""

import time

# Text from a server is truncated to this many characters to keep errors readable.
_MAX_MESSAGE_LENGTH = 2_000

#: The message of the `Unavailable` error with which closing a client ends its calls.
CLOSED = "the client was closed"


class Error(Exception):
    """Base class of all redlockd errors."""


class Contended(Error):
    """Another client still held the lock when the wait ended."""

    def __init__(
        self, name: str, owner: str = "", retry_after: float = 0.0, *, reason: str = "", hold_left: float | None = None
    ) -> None:
        super().__init__(name, owner, retry_after)
        #: The contended lock. For a multi-name request, this is the name that was unavailable.
        self.name = name
        #: The holder's owner label, or an empty string if it has none.
        self.owner = owner
        #: The seconds until the lock expires if its holder neither renews nor releases it.
        self.retry_after = retry_after
        #: The holder's reason for a long or minimum hold, or an empty string.
        self.reason = reason
        #: The remaining seconds of a long or minimum hold, or `None` for a plain lease.
        self.hold_left = hold_left
        self._hold_end = None if hold_left is None else time.time() + hold_left

    def __str__(self) -> str:
        text = f"{sanitize(self.name)}: {self.owner or 'an unnamed client'} holds the lock"
        if self._hold_end is not None:
            text += time.strftime(" until %Y-%m-%d %H:%M:%S UTC", time.gmtime(self._hold_end))
        return f"{text} ({self.reason})" if self.reason else text


class Lost(Error):
    """The lease ended before the work finished. Another client may now hold the lock."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(name, detail)
        self.name = name
        #: The reason that the lease was lost.
        self.detail = detail

    def __str__(self) -> str:
        return f"{sanitize(self.name)}: the lease is lost: {self.detail}"


class Unavailable(Error):
    """No proxy, or no quorum of nodes, responded in time. A retry may succeed."""

    #: Whether a proxy may have run the request that failed.
    _is_in_doubt = False
    #: Whether a proxy has responded with `unavailable`, as it does without a quorum.
    _is_response = False

    def __init__(self, detail: str, retry_after: float | None = None) -> None:
        super().__init__(detail, retry_after)
        self.detail = detail
        #: The retry delay in seconds that the proxy suggested, if any.
        self.retry_after = retry_after

    def __str__(self) -> str:
        return self.detail


class NotAllowed(Error):
    """The proxy could not authenticate the client, or the client lacks a permission."""


class Invalid(Error, ValueError):
    """An argument or setting is invalid. Retrying the same request will fail again."""

    #: The request field that a proxy rejected, if it named one.
    _field = ""


def sanitize(text: str) -> str:
    """Makes untrusted text safe to log: truncates it, joins lines, escapes control characters."""
    line = "; ".join(part.strip() for part in text[:_MAX_MESSAGE_LENGTH].split("\n") if part.strip())
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in line)
