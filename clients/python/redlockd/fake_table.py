"""The locks and the wait queue of the test double. docs/lock-types.md has the rules."""

import itertools
import math
from dataclasses import dataclass, replace

from . import clock
from .errors import Invalid
from .fake_limits import (
    DEFAULT_TTL,
    LOCK_ID_PREFIX,
    ancestors,
    check_acquire,
    check_duration,
    check_lock_id,
    check_name,
    check_revoke,
)
from .messages import BEST_EFFORT_TOKEN, Message, format_duration, parse_duration

# The error for a request that requires a fencing token while none can be issued.
_NO_TOKEN: Message = {
    "code": "unavailable",
    "message": f"no fencing token could be issued. Use {BEST_EFFORT_TOKEN} if a lock without a token is acceptable",
}


@dataclass
class Entry:
    """A lease, the hold that remains of one, or the names that a waiter reserves."""

    names: list[str]
    owner: str
    end: float = math.inf
    #: The public lease ID, which `LockTable.add` assigns. The hold that remains of a lease keeps it.
    lease: str = ""
    #: The fencing token, or `None` if the entry has none.
    token: int | None = None
    #: Whether the entry is the hold that remains of a lease.
    is_released: bool = False
    is_revoked: bool = False
    is_shared: bool = False
    is_downgraded: bool = False
    is_subtree: bool = False
    reason: str = ""
    #: The end of a long or minimum hold, or 0 if there is none.
    hold_end: float = 0.0

    def covers(self, name: str) -> bool:
        """Returns whether the entry locks `name`, directly or as part of a subtree."""
        return name in self.names or (self.is_subtree and any(each in self.names for each in ancestors(name)))

    def occupies(self, name: str) -> bool:
        """Returns whether the entry holds the key `name`. A subtree lock shares its ancestors."""
        return name in self.names or (self.is_subtree and any(name in ancestors(own) for own in self.names))

    def blocks(self, wanted: Entry, name: str) -> bool:
        """Returns whether this entry keeps `wanted` from locking `name`, one of its names."""
        if self.covers(name):
            return not (self.is_shared and wanted.is_shared)
        if self.occupies(name) and not wanted.is_shared:
            return True
        if not wanted.is_subtree:
            return False
        is_below = not self.is_released and any(name in ancestors(own) for own in self.names)
        return is_below or (not self.is_shared and any(own in ancestors(name) for own in self.names))


@dataclass(eq=False)
class Waiter:
    """An Acquire request in the wait queue."""

    request: Message
    arrival: float
    #: The grant, `_NO_TOKEN`, or else the response if the wait ended now.
    response: Message

    @property
    def is_waiting(self) -> bool:
        """Whether the request has neither been granted nor failed."""
        return "granted" not in self.response and self.response is not _NO_TOKEN


class LockTable:
    """Answers requests as one proxy does. Not thread-safe."""

    def __init__(self, max_ttl: float, max_hold: float) -> None:
        self._max_ttl = max_ttl
        self._max_hold = max_hold
        #: Whether a grant can have a fencing token.
        self.issues_tokens = True
        #: The entries by lock ID.
        self.entries: dict[str, Entry] = {}
        self._queue: list[Waiter] = []
        #: Whether a waiter may be able to proceed, because something has changed.
        self._is_changed = False
        self._numbers = itertools.count(1)

    def add(self, entry: Entry) -> str:
        """Stores an entry and returns its lock ID."""
        number = next(self._numbers)
        lock_id, entry.lease = f"{LOCK_ID_PREFIX}{number}", entry.lease or f"{number:016x}"
        self.entries[lock_id] = entry
        return lock_id

    def remove(self, lock_id: str) -> None:
        """Removes an entry."""
        del self.entries[lock_id]
        self._is_changed = True

    def expire(self) -> None:
        """Removes the entries that have ended."""
        now = clock.now()
        for lock_id in [lock_id for lock_id, each in self.entries.items() if each.end <= now and each.hold_end <= now]:
            self.remove(lock_id)

    def holder(self, name: str) -> Entry | None:
        """Returns the holder of this key whose lease ends last."""
        holders = [entry for entry in self.entries.values() if entry.occupies(name)]
        return max(holders, key=lambda entry: entry.end) if holders else None

    def get(self, request: Message) -> Message:
        """Answers a Get request."""
        check_name(request["name"])
        entry = self.holder(request["name"])
        return {"held": {"owner": entry.owner, "lease": entry.lease}} if entry else {"free": {}}

    def revoke(self, request: Message) -> Message:
        """Answers a Revoke request."""
        check_revoke(request)
        holders = {lock_id: entry for lock_id, entry in self.entries.items() if entry.occupies(request["name"])}
        if not holders:
            return {"free": {}}
        if "ifLease" in request:
            holders = {lock_id: entry for lock_id, entry in holders.items() if entry.lease == request["ifLease"]}
            if not holders:
                raise Invalid("the lock is held by another lease; nothing was done")

        for lock_id, entry in holders.items():
            entry.is_revoked = True
            if request.get("now"):
                self.remove(lock_id)
        latest_first = sorted(holders.values(), key=lambda entry: -entry.end)
        first, *others = ({"owner": entry.owner, "lease": entry.lease} for entry in latest_first)
        return {"deleted" if request.get("now") else "ending": first, "others": others}

    def enqueue(self, request: Message) -> Waiter:
        """Validates an Acquire request and adds it to the wait queue."""
        request = {"ttl": format_duration(min(DEFAULT_TTL, self._max_ttl)), **request}
        check_acquire(request, self._max_ttl, self._max_hold)
        waiter = Waiter(request, clock.now() - parse_duration(request.get("waited")), {})
        self._queue = sorted([*self._queue, waiter], key=lambda each: each.arrival)
        self._is_changed = True
        return waiter

    def dequeue(self, waiter: Waiter) -> None:
        """Ends a wait after one last attempt, which also updates the times in its response."""
        if waiter in self._queue:
            self._is_changed = True
            self.serve_queue()
            self._queue, self._is_changed = [each for each in self._queue if each is not waiter], True

    def serve_queue(self) -> None:
        """Grants, in arrival order, each request that no holder and no earlier waiter blocks."""
        if not self._is_changed:
            return
        self._is_changed = False
        reserved: list[Entry] = []
        for waiter in self._queue:
            waiter.response = self._try_grant(waiter.request, reserved)
        self._queue = [waiter for waiter in self._queue if waiter.is_waiting]

    def _try_grant(self, request: Message, reserved: list[Entry]) -> Message:
        """Returns the response to one attempt. A refused request adds its names to `reserved`."""
        refusals = []
        for slot in range(request.get("slots", 1)):
            wanted = Entry(
                [f"{request['name']}#{slot}" if slot else request["name"], *request.get("moreNames", ())],
                request["owner"],
                is_shared=request.get("mode") == "LOCK_MODE_SHARED",
                is_subtree=request.get("subtree", False),
                reason=request.get("reason", ""),
            )
            others = [*sorted(self.entries.values(), key=lambda entry: -entry.end), *reserved]
            conflicts = (
                (name, other) for name in sorted(wanted.names) for other in others if other.blocks(wanted, name)
            )
            if (conflict := next(conflicts, None)) is None:
                return self._grant(wanted, request, slot)
            refusals.append((wanted, *conflict))
        # A request for several names takes them in sorted order, and stops at the first conflict.
        reserved += [replace(each, names=[own for own in each.names if own <= name]) for each, name, _ in refusals]
        wanted, name, blocker = refusals[0]
        return _describe_conflict(blocker, name if len(wanted.names) > 1 else "")

    def _grant(self, entry: Entry, request: Message, slot: int) -> Message:
        if self.issues_tokens:
            entry.token = next(self._numbers)
        elif request.get("token") != BEST_EFFORT_TOKEN:
            return _NO_TOKEN

        now = clock.now()
        entry.end = now + parse_duration(request["ttl"])
        if "holdFor" in request:
            entry.hold_end = now + parse_duration(request["holdFor"])
        lease = {"lockId": self.add(entry), "validity": request["ttl"], "slot": slot, **_describe_token(entry)}
        return {"granted": lease, "grantedAt": now}

    def _find_lease(self, request: Message) -> Entry | None:
        check_lock_id(request["lockId"])
        return self.entries.get(request["lockId"])

    def check(self, request: Message) -> Message:
        """Answers a Check request."""
        entry = self._find_lease(request)
        if entry is None or entry.is_revoked:
            return {"notHeld": {}}
        validity = format_duration(max(entry.end - clock.now(), 0.0))
        return {"held": {"name": entry.names[0], "validity": validity, **_describe_token(entry)}}

    def renew(self, request: Message) -> Message:
        """Answers a Renew request."""
        ttl = format_duration(min(float(request["ttl"][:-1]), self._max_ttl))
        check_duration("ttl", ttl, math.inf, "limits.max_ttl")
        entry = self._find_lease(request)
        if entry is None:
            return {"lost": {}}
        if entry.is_revoked:
            return {"lost": {"revoked": True, "validity": format_duration(max(entry.end - clock.now(), 0.0))}}
        if request.get("downgrade"):
            if entry.is_subtree or (entry.is_shared and not entry.is_downgraded):
                raise Invalid("cannot downgrade: the lock is already shared, or is a subtree lock")
            entry.is_shared = entry.is_downgraded = self._is_changed = True
        entry.end = max(entry.end, clock.now() + parse_duration(ttl))
        return {"renewed": {"validity": ttl}}

    def release(self, request: Message) -> Message:
        """Answers a Release request."""
        entry = self._find_lease(request)
        if entry is None:
            return {"outcome": "RELEASE_OUTCOME_NOT_HELD"}
        self.remove(request["lockId"])
        if "keepFor" in request and not entry.is_revoked:
            end = clock.now() + parse_duration(request["keepFor"])
            self.add(replace(entry, is_released=True, end=end, hold_end=end))
        return {"outcome": "RELEASE_OUTCOME_RELEASED"}


def _describe_token(entry: Entry) -> Message:
    return {"noToken": {}} if entry.token is None else {"fencingToken": entry.token}


def _describe_conflict(blocker: Entry, name: str) -> Message:
    contended, now = {"owner": blocker.owner, "name": name}, clock.now()
    if blocker.end < math.inf:
        contended["retryAfter"] = format_duration(max(blocker.end, blocker.hold_end, now) - now)
    if blocker.hold_end > now:
        contended.update(holdLeft=format_duration(blocker.hold_end - now), reason=blocker.reason)
    return {"contended": contended}
