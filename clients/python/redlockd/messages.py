"""The JSON encoding of durations, responses and errors."""

import json
from typing import Any, NamedTuple

from .errors import Error, Invalid, NotAllowed, Unavailable, sanitize
from .interrupts import reraise_interrupt
from .response import MalformedResponse, Response

Message = dict[str, Any]

SERVICE = "redlock.v1.LockService"
ACQUIRE, RENEW, RELEASE, CHECK, GET = (
    f"{SERVICE}/{method}" for method in ("Acquire", "Renew", "Release", "Check", "Get")
)
RENEW_BATCH = "redlock.v1.BatchService/RenewBatch"
CALL_BATCH = "redlock.v1.CallBatchService/CallBatch"
REVOKE = "redlock.v1.OperatorService/Revoke"

#: The value of `AcquireRequest.token` that accepts a lock without a fencing token.
BEST_EFFORT_TOKEN = "TOKEN_REQUIREMENT_BEST_EFFORT"

#: The reasons for a loss that a proxy reports. They are floats so that they fit in shared memory.
NOT_HELD, REVOKED = 1.0, 2.0

#: The exceptions that reading a response with missing or mistyped fields can raise.
FIELD_ERRORS = (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError)

# Upper bound in seconds for a duration in a response. No valid lease, hold or wait is this long.
_MAX_DURATION = 1e9

# The Connect names of the gRPC status codes that select an exception or a proxy.
_CODE_NAMES = {
    3: "invalid_argument",
    7: "permission_denied",
    11: "out_of_range",
    14: "unavailable",
    16: "unauthenticated",
}

_ENCODER = json.JSONEncoder(separators=(",", ":"), check_circular=False)
_DECODER = json.JSONDecoder()


class Renewal(NamedTuple):
    """A proxy's `renewed` or `lost` result."""

    #: The time just before the request was sent.
    sent: float
    #: The time at which the lease expires.
    end: float
    #: `NOT_HELD` or `REVOKED`, or 0 if the lease was renewed.
    loss_reason: float


def encode(message: Message) -> bytes:
    """Returns the body of a request, which is ASCII without optional spaces."""
    return _ENCODER.encode(message).encode()


def decode(response: Response) -> Message:
    """Returns the message or Connect error in a response. Raises `MalformedResponse` otherwise."""
    try:
        # `json.loads` would also detect the encoding and match whitespace, which takes longer.
        text = response.body.decode().strip()
        message, end = _DECODER.raw_decode(text)
        if end < len(text):
            message = None
    except (ValueError, RecursionError) as error:
        reraise_interrupt(error)
        message = None
    if not isinstance(message, dict) or (response.status != 200 and not isinstance(message.get("code"), str)):
        content_type = sanitize(response.content_type) or "no content type"
        what = f"not a redlockd response (HTTP {response.status}, {content_type})"
        raise MalformedResponse(f"{what}; check the address and any load balancer in front of the proxy")
    return message


def parse_error(message: Message, request: Message, token: str | None) -> Error:
    """Converts a Connect error to an exception that contains none of the request's secrets."""
    code, text = message["code"], str(message.get("message", ""))
    entries = request.get("renewals") or request.get("calls") or [request]
    for secret in filter(None, (token, *(each.get(key) for each in entries for key in ("lockId", "requestId")))):
        text = text.replace(secret, "***")
    text = sanitize(text) or sanitize(code)
    has_precondition = "downgrade" in request or "ifLease" in request
    if code in ("invalid_argument", "out_of_range") or (code == "failed_precondition" and has_precondition):
        error = Invalid(text)
        error._field = _invalid_field(message) or text.partition(":")[0]
        return error
    if code in ("unauthenticated", "permission_denied"):
        return NotAllowed(text)
    return Unavailable(text.replace(BEST_EFFORT_TOKEN, "best_effort_token=True"), _retry_after(message))


def parse_batch_failure(failed: Message, request: Message, token: str | None) -> Error:
    """Converts a `failed` entry of a batch to the exception that a single call would raise."""
    code = int(failed.get("code", 0))
    message = {"code": _CODE_NAMES.get(code, f"gRPC status {code}"), "message": failed.get("message", "")}
    error = parse_error(message, request, token)
    if isinstance(error, Invalid) and failed.get("field"):
        error._field = str(failed["field"])
    if isinstance(error, Unavailable) and "retryAfter" in failed:
        return Unavailable(error.detail, parse_duration(failed["retryAfter"]))
    return error


def parse_mixed_prefixes(message: Message) -> list[str]:
    """Returns the routing prefixes in the error for a batch that spans node groups, or else none."""
    for detail in _details(message):
        try:
            if detail["debug"]["reason"] == "MIXED_GROUPS":
                return list(filter(None, detail["debug"]["metadata"]["prefixes"].split("\n")))
        except FIELD_ERRORS as error:
            reraise_interrupt(error)
    return []


def _details(message: Message) -> list[Any]:
    details = message.get("details")
    return details if isinstance(details, list) else []


def _invalid_field(message: Message) -> str | None:
    for detail in _details(message):
        try:
            return str(detail["debug"]["fieldViolations"][0]["field"])
        except FIELD_ERRORS as error:
            reraise_interrupt(error)
    return None


def _retry_after(message: Message) -> float | None:
    for detail in _details(message):
        try:
            return parse_duration(detail["debug"]["retryDelay"])
        except FIELD_ERRORS as error:
            reraise_interrupt(error)
    return None


def parse_renewal(result: Message, sent: float) -> Renewal:
    """Reads a Renew response or one result of a batch. Raises one of `FIELD_ERRORS` if invalid."""
    if "renewed" in result:
        return Renewal(sent, parse_expiry(result["renewed"], sent), 0.0)
    lost = result["lost"]
    return Renewal(sent, parse_expiry(lost, sent), REVOKED if lost.get("revoked") else NOT_HELD)


def parse_token(lease: Message) -> int | None:
    """Returns the fencing token in a grant or a Check result, or `None` if the lease has none."""
    return None if "noToken" in lease else int(lease["fencingToken"])


def parse_expiry(result: Message, sent: float) -> float:
    """Returns the time at which a lease expires, given the time at which the request was sent."""
    return sent + parse_duration(result.get("servedFor")) + parse_duration(result.get("validity"))


def parse_duration(duration: str | None) -> float:
    """Converts a protobuf JSON duration such as "1.5s" to seconds. A missing value is 0."""
    if duration is None:
        return 0.0
    length = float(duration[:-1])
    if duration[-1] != "s" or not 0 <= length < _MAX_DURATION:
        raise ValueError("invalid duration")
    return length


def format_duration(length: float) -> str:
    """Formats seconds as a protobuf JSON duration."""
    return f"{length:.6f}s"
