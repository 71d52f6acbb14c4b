"""Splits renewals into RenewBatch requests, and sends one such request."""

import json
from collections.abc import Iterator

from .errors import Error
from .messages import FIELD_ERRORS, RENEW_BATCH, Renewal, format_duration, parse_renewal
from .proxy import Proxy
from .state import LeaseState

#: The limits of one RenewBatch or CallBatch request.
MAX_BATCH_LENGTH = 256
MAX_BATCH_BYTES = 60_000

_ENVELOPE_BYTES = len('{"renewals":[]}')
_ENTRY_BYTES = len('{"lockId":,"ttl":""},')


def split_batches(states: list[LeaseState]) -> Iterator[list[LeaseState]]:
    """Yields groups that each fit in one request. A lease that fits in none is a group of one."""
    batch: list[LeaseState] = []
    size = _ENVELOPE_BYTES
    for state in states:
        entry_size = _ENTRY_BYTES + len(json.dumps(state.lock_id)) + len(format_duration(state.ttl))
        if batch and (len(batch) == MAX_BATCH_LENGTH or size + entry_size > MAX_BATCH_BYTES):
            yield batch
            batch, size = [], _ENVELOPE_BYTES
        batch.append(state)
        size += entry_size
    if batch:
        yield batch


async def send_batch(proxy: Proxy, states: list[LeaseState], timeout: float) -> list[Renewal | Error]:
    """Makes one attempt to renew the leases. Returns one result per lease, without recording it.

    Raises `BatchRejected` if the proxy or a gateway does not accept batches, and `Error` if the
    call fails or any part of its response is malformed.
    """
    renewals = [{"lockId": state.lock_id, "ttl": format_duration(state.ttl)} for state in states]
    sent, response = await proxy.call(RENEW_BATCH, {"renewals": renewals}, timeout)
    try:
        results = response["results"]
        if not isinstance(results, list) or len(results) != len(renewals):
            raise ValueError("expected one result per renewal")
        errors = proxy.parse_batch_failures(results, renewals)
        return [errors.get(index) or parse_renewal(result, sent) for index, result in enumerate(results)]
    except FIELD_ERRORS:
        raise proxy.invalid_response() from None
