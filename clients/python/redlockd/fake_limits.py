"""The request limits of a proxy, for the test double. docs/api.md lists them."""

import re

from .errors import Invalid
from .messages import Message

#: The defaults of `limits.max_ttl` and `limits.max_hold`, in seconds.
DEFAULT_MAX_TTL, DEFAULT_MAX_HOLD = 300.0, 35 * 86_400.0

#: The default of `limits.default_ttl`, in seconds.
DEFAULT_TTL = 10.0

LOCK_ID_PREFIX = "fake_"

_MIN_DURATION = 0.01
_MAX_NAME_BYTES, _MAX_SEMAPHORE_NAME_BYTES, _MAX_OWNER_BYTES, _MAX_REASON_BYTES = 512, 508, 128, 256
_MAX_NAMES, _MAX_SLOTS, _MAX_KEYS, _MAX_KEY_BYTES = 64, 1_000, 256, 16 << 10

# Control characters, and surrogates, which have no UTF-8 encoding.
_FORBIDDEN_CHARACTER = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_PATH = re.compile("/(/[^/]+)+")


def ancestors(name: str) -> list[str]:
    """Returns the paths above `name`. A name that is not a path has none."""
    if not _PATH.fullmatch(name):
        return []
    return [name[:index] for index in range(3, len(name)) if name[index] == "/"]


def check_acquire(request: Message, max_ttl: float, max_hold: float) -> None:
    """Raises `Invalid` if a proxy would reject an Acquire request."""
    names = [request["name"], *request.get("moreNames", ())]
    for index, name in enumerate(names):
        check_name(name, "more_names" if index else "name")
    _check_text("owner", request["owner"], _MAX_OWNER_BYTES)
    _require(";" not in request["owner"], "owner", "the label must not contain `;`")
    _check_text("reason", request.get("reason", ""), _MAX_REASON_BYTES)
    check_duration("ttl", request["ttl"], max_ttl, "limits.max_ttl")
    if "holdFor" in request:
        check_duration("hold_for", request["holdFor"], max_hold, "limits.max_hold")
    _require(len(names) <= _MAX_NAMES, "more_names", f"the request has {len(names)} names; the limit is {_MAX_NAMES}")
    _require(len(set(names)) == len(names), "more_names", "a name is listed twice; list each name once")
    keys = {key for name in names for key in (name, *ancestors(name))}
    is_small = len(keys) <= _MAX_KEYS and len("".join(keys).encode()) <= _MAX_KEY_BYTES
    _require(is_small, "name", f"with parent paths, the request exceeds {_MAX_KEYS} locks or {_MAX_KEY_BYTES} bytes")
    is_shared, slots = request.get("mode") == "LOCK_MODE_SHARED", request.get("slots", 1)
    if request.get("subtree"):
        _require(not is_shared, "subtree", "a subtree lock is always exclusive; omit shared")
        _require(all(map(_PATH.fullmatch, names)), "name", "a subtree lock needs a path such as //a/b")
    if slots > 1:
        _require(slots <= _MAX_SLOTS, "slots", f"the number of slots is {slots}; the limit is {_MAX_SLOTS}")
        is_plain = not is_shared and len(names) == 1 and not request.get("subtree")
        _require(is_plain, "slots", "a semaphore cannot be shared, have more names or lock a subtree; omit slots")
        _check_text("name", names[0], _MAX_SEMAPHORE_NAME_BYTES)


def check_revoke(request: Message) -> None:
    """Raises `Invalid` if a proxy would reject a Revoke request."""
    check_name(request["name"])
    _check_text("reason", request["reason"], _MAX_REASON_BYTES)
    _require(bool(request["reason"]), "reason", "the reason is empty, but must have at least 1 byte")


def check_name(name: str, field: str = "name") -> None:
    """Raises `Invalid` if a proxy would reject a lock name."""
    _check_text(field, name, _MAX_NAME_BYTES)
    _require(bool(name), field, "the name is empty, but must have at least 1 byte")
    _require(not name.startswith("redlockd:"), field, f"{name!r} starts with the reserved prefix `redlockd:`")


def check_lock_id(lock_id: str) -> None:
    """Raises `Invalid` for a value that the test double cannot have issued."""
    _require(lock_id.startswith(LOCK_ID_PREFIX), "lock_id", "the value is not a lock ID; use the result of detach")


def check_duration(field: str, duration: str, limit: float, setting: str) -> None:
    """Raises `Invalid` unless a duration is between 10 ms and `limit` seconds."""
    seconds = float(duration[:-1])
    problem = f"the request is for {seconds:g} s; the allowed range is 10 ms to {limit:g} s ({setting})"
    _require(_MIN_DURATION <= seconds <= limit, field, problem)


def _check_text(field: str, text: object, max_bytes: int) -> None:
    is_valid = isinstance(text, str) and not _FORBIDDEN_CHARACTER.search(text) and len(text.encode()) <= max_bytes
    _require(is_valid, field, f"{text!r:.80} must be text of at most {max_bytes} bytes without control characters")


def _require(condition: bool, field: str, problem: str) -> None:
    if not condition:
        error = Invalid(f"{field}: {problem}")
        error._field = field
        raise error
