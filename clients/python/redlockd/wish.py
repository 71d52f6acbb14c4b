"""What is asked for when a lock is."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

from .errors import Invalid
from .proxy import duration

# What clocks of nodes may be corrected by.
_CLOCKS = 0.02

# The longest wait that a proxy takes. Who waits longer asks again.
_LONGEST_WAIT = 3_600.0


class Options(TypedDict, total=False):
    """How a lock is taken. All times are in seconds.

    ttl: How long the lease lasts without a renewal, 10 by default: so soon is the lock of a program that died free.
    wait: How long to wait in line; 0, the default, tries once, and `math.inf` waits for ever.
    owner: For others who find the lock taken; `user@host:pid` by default.
    shared: Beside others who ask for the same; nobody has the lock alone meanwhile.
    and_: These names, too: all or none, as one lease with one token.
    subtree: With everything below, for names that begin with `//`.
    slots: So many callers hold the name at a time; 1 by default.
    at_most_every: Nobody else gets the lock for so long since it was asked for, unless the work fails.
    notice: So long before its end a lease that could not be renewed is lost; a twentieth of the TTL, or 0.5.
    reason: Why the lock is wanted, for everyone who asks who has it.
    """

    ttl: float
    wait: float
    owner: str | None
    shared: bool
    and_: Sequence[str]
    subtree: bool
    slots: int
    at_most_every: float | None
    notice: float | None
    reason: str


@dataclass(frozen=True)
class Wish:
    """A lock to take, with its `Options`."""

    name: str
    ttl: float = 10.0
    wait: float = 0.0
    owner: str | None = None
    shared: bool = False
    and_: Sequence[str] = ()
    subtree: bool = False
    slots: int = 1
    at_most_every: float | None = None
    notice: float | None = None
    reason: str = ""

    def __post_init__(self) -> None:
        if not isinstance(self.name, str):
            raise Invalid(f"the name of a lock is a text, and not {self.name!r}")
        if not isinstance(self.and_, (list, tuple)):
            raise Invalid(f"and_ is a list of names, and not {self.and_!r}")
        if not isinstance(self.slots, int) or self.slots < 1:
            raise Invalid(f"slots is a number from 1 on, and not {self.slots!r}")
        for field in ("ttl", "wait", "at_most_every", "notice"):
            value = getattr(self, field)
            is_number = isinstance(value, (int, float)) and value >= 0 and (value < float("inf") or field == "wait")
            if not is_number and (value is not None or field in ("ttl", "wait")):
                raise Invalid(f"{field} is a number of seconds, and not {value!r}")
        if self.at_most_every and (self.shared or self.and_ or self.subtree):
            # Proxies would refuse only the release, and the lock would stay taken.
            raise Invalid("at_most_every is for one name that one caller has alone: not with shared, and_ or subtree")

    @property
    def first_ttl(self) -> float:
        """That of the grant. The lock of a program that dies stays taken, too, and clocks may run apart meanwhile.

        Renewals are for the TTL alone: whoever dies late is not to keep others out for another period.
        """
        return self.ttl if self.at_most_every is None else max(self.ttl, self.at_most_every * 1.01 + _CLOCKS)

    @property
    def noticed(self) -> float:
        """So long before its end a lease that could not be renewed is given up."""
        return min(min(self.ttl / 20, 0.5) if self.notice is None else self.notice, self.ttl / 2)

    def message(self, request_id: str, attempt: int, wait: float) -> dict[str, Any]:
        """The request."""
        message: dict[str, Any] = {
            "name": self.name,
            "ttl": duration(self.first_ttl),
            "requestId": request_id,
            "attempt": attempt,
        }
        message["owner"] = _caller() if self.owner is None else self.owner
        if wait > 0:
            message["wait"] = duration(min(wait, _LONGEST_WAIT))
        if self.slots > 1:
            message["slots"] = self.slots
        more = {"mode": self._mode, "moreNames": self.and_, "subtree": self.subtree, "reason": self.reason}
        message.update({field: value for field, value in more.items() if value})
        return message

    @property
    def _mode(self) -> str | None:
        if self.shared:
            return "LOCK_MODE_SHARED"
        # Proxies that would ignore what else is asked for refuse this mode.
        return "LOCK_MODE_ALL" if self.and_ or self.subtree or self.at_most_every is not None else None


def _caller() -> str:
    """`user@host:pid`, for others who find the lock taken."""
    try:
        user = getpass.getuser()
    except (ImportError, KeyError, OSError):
        # Containers run with users that nobody has heard of.
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    label = f"{user}@{socket.gethostname()}:{os.getpid()}"
    return "".join(c for c in label if c.isprintable() and c != ";").encode()[:128].decode(errors="ignore")
