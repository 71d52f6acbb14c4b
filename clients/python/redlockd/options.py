"""Lock options, their validation, and the acquire message that is built from them."""

import functools
import getpass
import math
import os
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypedDict

from .errors import Invalid
from .interrupts import reraise_interrupt
from .messages import BEST_EFFORT_TOKEN, Message, format_duration

# Margin in seconds for corrections of the nodes' clocks.
_CLOCK_STEP_MARGIN = 0.02

# Bounds that fit a `uint32` and, in seconds, a protobuf duration. A proxy's limits are far lower.
_MAX_SLOTS, _MAX_DURATION = 2**32 - 1, 1e11

_SURROGATE = re.compile("[\ud800-\udfff]")


class Options(TypedDict, total=False):
    """Keyword arguments for acquiring a lock. A duration is a number of seconds or a `timedelta`.

    - `ttl`: How long the lease lasts without a renewal, and so how soon the lock of a crashed
      program becomes free. Default: 10.
    - `wait`: How long to wait for a held lock. The default of 0 does not wait, and `math.inf`
      waits indefinitely.
    - `owner`: A label that identifies the holder to other clients. Default: `user@host:pid`.
    - `shared`: Acquire a shared (read) lock, which excludes only exclusive holders.
    - `and_`: Additional names to lock atomically, as one lease with one fencing token.
    - `subtree`: Also lock every name below this one. The name must start with `//`.
    - `slots`: The number of clients that may hold the name at once. Default: 1.
    - `at_most_every`: Keep the lock unavailable for this long after the grant, even if it is
      released earlier, unless the work fails.
    - `at_most_for`: The maximum hold. The lease is reported as lost `notice` before this time has
      passed since the grant, and is released when it has passed.
    - `reentrant`: Let the thread or task that holds this lock with `reentrant=True` acquire it
      again. The first acquire sets the lease's options, and the last release frees the lock.
      `downgrade` and `detach` raise `Invalid` while it is held more than once.
    - `notice`: How long before expiry a lease that could not be renewed is reported as lost.
      Default: 5 % of the TTL, at most 0.5.
    - `reason`: A description of the work, shown to clients that inspect the lock.
    - `best_effort_token`: Accept the lock without a fencing token while none can be issued, as
      during an outage of the counter server. `Lease.token` is then `None`. Such a holder does not
      fence its predecessor, so do not use this for a lock whose resource checks tokens.
    """

    ttl: float | timedelta
    wait: float | timedelta
    owner: str | None
    shared: bool
    and_: Sequence[str]
    subtree: bool
    slots: int
    at_most_every: float | timedelta | None
    at_most_for: float | timedelta | None
    reentrant: bool
    notice: float | timedelta | None
    reason: str
    best_effort_token: bool


@dataclass
class LockRequest:
    """A validated lock name with its `Options`. Durations are converted to seconds.

    The proxy checks its own limits. This class rejects the values that a proxy cannot parse, because
    one of those would fail a whole batch, and so suspend batching.
    """

    name: str
    ttl: float = 10.0
    wait: float = 0.0
    owner: str | None = None
    shared: bool = False
    and_: Sequence[str] = ()
    subtree: bool = False
    slots: int = 1
    at_most_every: float | None = None
    at_most_for: float | None = None
    reentrant: bool = False
    notice: float | None = None
    reason: str = ""
    best_effort_token: bool = False

    def __post_init__(self) -> None:
        _check_text("the lock name", self.name)
        if not isinstance(self.and_, (list, tuple)):
            raise Invalid(f"and_ must be a list of names, got {self.and_!r}")
        for name in self.and_:
            _check_text("each name in and_", name)
        if self.owner is not None:
            _check_text("owner", self.owner)
        if self.reason:
            _check_text("reason", self.reason)
        if self.subtree and not isinstance(self.subtree, bool):
            raise Invalid(f"subtree must be True or False, got {self.subtree!r}")
        if not isinstance(self.slots, int) or self.slots < 1:
            raise Invalid(f"slots must be an integer of at least 1, got {self.slots!r}")
        if self.slots > _MAX_SLOTS:
            raise Invalid(f"slots must be within the proxy's limit, got {self.slots!r}")
        self.ttl, self.wait = to_seconds("ttl", self.ttl), to_seconds("wait", self.wait)
        if self.ttl > _MAX_DURATION:
            raise Invalid(f"ttl must be within the proxy's limits.max_ttl, got {self.ttl!r} seconds")
        if self.at_most_every is not None:
            self.at_most_every = to_seconds("at_most_every", self.at_most_every)
            if self.at_most_every > _MAX_DURATION:
                limit = "the proxy's limits.max_hold"
                raise Invalid(f"at_most_every must be within {limit}, got {self.at_most_every!r} seconds")
        if self.at_most_for is not None:
            self.at_most_for = to_seconds("at_most_for", self.at_most_for)
        if self.notice is not None:
            self.notice = to_seconds("notice", self.notice)
        if self.at_most_for == 0:
            raise Invalid("at_most_for must be greater than 0; omit it to hold the lock without a limit")
        if self.at_most_every and (self.shared or self.and_ or self.subtree):
            # The proxy would grant the lock and reject only the release, leaving the lock held.
            raise Invalid("at_most_every requires an exclusive lock on one name; omit shared, and_ and subtree")

    @property
    def first_ttl(self) -> float:
        """The TTL of the acquire request, which covers `at_most_every` plus clock drift.

        The period then holds even if this program crashes. Renewals use the plain TTL, so that a
        late crash does not block other clients for a second period.
        """
        return self.ttl if self.at_most_every is None else max(self.ttl, self.at_most_every * 1.01 + _CLOCK_STEP_MARGIN)

    @property
    def effective_notice(self) -> float:
        """The `notice` option or its default, capped at half of `ttl` and `at_most_for`."""
        limit = min(self.ttl, self.at_most_for or self.ttl) / 2
        return min(min(self.ttl / 20, 0.5) if self.notice is None else self.notice, limit)

    def message(self, request_id: str) -> Message:
        """Builds the fields that all Acquire attempts have in common."""
        message: Message = {"name": self.name, "ttl": format_duration(self.first_ttl), "requestId": request_id}
        message["owner"] = default_owner(os.getpid()) if self.owner is None else self.owner
        if self.slots > 1:
            message["slots"] = self.slots
        if mode := self._mode:
            message["mode"] = mode
        if self.and_:
            message["moreNames"] = self.and_
        if self.subtree:
            message["subtree"] = self.subtree
        if self.reason:
            message["reason"] = self.reason
        if self.best_effort_token:
            message["token"] = BEST_EFFORT_TOKEN
        return message

    def long_hold_fields(self) -> Message:
        """Returns the fields that replace `first_ttl` if it exceeds the proxy's maximum TTL."""
        hold_for = format_duration(self.at_most_every or 0.0)
        return {"mode": "LOCK_MODE_HOLD", "holdFor": hold_for, "ttl": format_duration(self.ttl)}

    @property
    def _mode(self) -> str | None:
        if self.shared:
            return "LOCK_MODE_SHARED"
        return "LOCK_MODE_ALL" if self.and_ or self.subtree or self.at_most_every is not None else None


def _check_text(field: str, value: object) -> None:
    if not isinstance(value, str):
        raise Invalid(f"{field} must be a string, got {value!r}")
    if not value.isascii() and _SURROGATE.search(value):
        raise Invalid(f"{field} must have no surrogates, which UTF-8 cannot encode, got {value!r}")


def to_seconds(field: str, value: object) -> float:
    """Validates a duration option. Only `wait` may be infinite."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, (int, float)) and value >= 0 and (value < math.inf or field == "wait"):
        return value
    raise Invalid(f"{field} must be a non-negative number of seconds or a timedelta, got {value!r}")


def create_request(name: str, options: Mapping[str, Any]) -> LockRequest:
    """Validates a lock name and its `Options`. Raises `TypeError` for an unknown option."""
    return LockRequest(name, **options)


@functools.lru_cache(maxsize=1)
def default_owner(pid: int) -> str:
    """Returns `user@host:pid`, cleaned and truncated to be a valid owner label."""
    try:
        user = getpass.getuser()
    except OSError as error:
        reraise_interrupt(error)
        # Containers often run under a user ID that has no name.
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    label = f"{user}@{socket.gethostname()}:{pid}"
    return "".join(c for c in label if c.isprintable() and c != ";").encode()[:128].decode(errors="ignore")
