"""The JSON encoding of durations, responses and errors."""

from __future__ import annotations

import json
from typing import Any

from .errors import Error, Invalid, NotAllowed, Unavailable, sanitize
from .response import MalformedResponse, Response

Message = dict[str, Any]

SERVICE = "redlock.v1.LockService"
ACQUIRE, RENEW, RELEASE, CHECK, GET = (
    f"{SERVICE}/{method}" for method in ("Acquire", "Renew", "Release", "Check", "Get")
)

#: The exceptions that reading a response with missing or mistyped fields can raise.
FIELD_ERRORS = (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError)

# Upper bound in seconds for a duration in a response. No valid lease, hold or wait is this long.
_MAX_DURATION = 1e9


def decode(response: Response) -> Message:
    """Returns the message or Connect error in a response. Raises `MalformedResponse` otherwise."""
    try:
        message = json.loads(response.body)
    except (ValueError, RecursionError):
        message = None
    if not isinstance(message, dict) or (response.status != 200 and not isinstance(message.get("code"), str)):
        content_type = sanitize(response.content_type) or "no content type"
        what = f"not a redlockd response (HTTP {response.status}, {content_type})"
        raise MalformedResponse(f"{what}; check the address and any load balancer in front of the proxy")
    return message


def parse_error(message: Message, request: Message, token: str | None) -> Error:
    """Converts a Connect error to an exception that contains none of the request's secrets."""
    code, text = message["code"], str(message.get("message", ""))
    for secret in filter(None, (token, request.get("lockId"), request.get("requestId"))):
        text = text.replace(secret, "***")
    text = sanitize(text) or sanitize(code)
    if code in ("invalid_argument", "out_of_range") or (code == "failed_precondition" and "downgrade" in request):
        error = Invalid(text)
        error._field = _invalid_field(message) or text.partition(":")[0]
        return error
    if code in ("unauthenticated", "permission_denied"):
        return NotAllowed(text)
    return Unavailable(text, _retry_after(message))


def _details(message: Message) -> list[Any]:
    details = message.get("details")
    return details if isinstance(details, list) else []


def _invalid_field(message: Message) -> str | None:
    for detail in _details(message):
        try:
            return str(detail["debug"]["fieldViolations"][0]["field"])
        except FIELD_ERRORS:
            continue
    return None


def _retry_after(message: Message) -> float | None:
    for detail in _details(message):
        try:
            return parse_duration(detail["debug"]["retryDelay"])
        except FIELD_ERRORS:
            continue
    return None


def parse_expiry(result: Message, sent: float) -> float:
    """Returns the time at which a lease expires, given the time at which the request was sent."""
    return sent + parse_duration(result.get("servedFor")) + parse_duration(result.get("validity"))


def parse_duration(duration: str | None) -> float:
    """Converts a protobuf JSON duration such as "1.5s" to seconds. A missing value is 0."""
    if duration is None:
        return 0.0
    length = float(duration[:-1])
    if not duration.endswith("s") or not 0 <= length < _MAX_DURATION:
        raise ValueError("invalid duration")
    return length


def format_duration(length: float) -> str:
    """Formats seconds as a protobuf JSON duration."""
    return f"{length:.6f}s"
