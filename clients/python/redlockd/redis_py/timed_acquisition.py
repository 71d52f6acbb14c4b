"""An acquire for any timeout. One above the proxy's maximum TTL becomes a long hold."""

import math
import weakref
from typing import NamedTuple

from .. import clock
from ..acquisition import Acquisition
from ..errors import Invalid
from ..manager import LeaseManager
from ..messages import Message, format_duration, parse_duration
from ..options import LockRequest
from ..proxy import CALL_TIMEOUT, Proxy
from ..state import LeaseState

# The default of `limits.max_ttl` in seconds, and the first TTL of a lock without a timeout.
_DEFAULT_MAX_TTL = 300.0

# Seconds for which a client avoids a refused TTL. An operator may raise the limit at any time.
_REFUSAL_LIFETIME = 60.0


class _Refusal(NamedTuple):
    ttl: float
    expiry: float

    def covers(self, ttl: float) -> bool:
        # A timeout that counts down to a fixed time is a little shorter in each request.
        margin = _REFUSAL_LIFETIME if ttl > _DEFAULT_MAX_TTL else 0.0
        return ttl >= self.ttl - margin and clock.now() < self.expiry


_last_refusals: weakref.WeakKeyDictionary[LeaseManager, _Refusal] = weakref.WeakKeyDictionary()


class TimedAcquisition(Acquisition):
    """An acquire that accepts any timeout, and reports an outage even during an unlimited wait."""

    def __init__(
        self, manager: LeaseManager, name: str, owner: str, timeout: float, wait: float, best_effort_token: bool
    ) -> None:
        ttl = timeout if timeout < math.inf else _DEFAULT_MAX_TTL
        super().__init__(manager, LockRequest(name, ttl, wait, owner, notice=0.0, best_effort_token=best_effort_token))
        self._timeout = timeout
        self._response: Message = {}

        refusal = _last_refusals.get(manager)
        self._assumes_refusal = refusal is not None and refusal.covers(ttl)
        if self._assumes_refusal:
            self._omit_ttl()

    @property
    def has_requested_ttl(self) -> bool:
        """Whether the request has its own TTL, instead of the proxy's default."""
        return "ttl" in self._message

    @property
    def is_hold(self) -> bool:
        """Whether the request is for a long hold."""
        return "holdFor" in self._message

    def granted_at(self, state: LeaseState) -> float:
        """Returns when the proxy sent the grant, which a blocked process reads much later."""
        return state.end - parse_duration(self._response["granted"].get("validity"))

    async def _send(self, proxy: Proxy, fields: Message, wait: float) -> tuple[float, Message]:
        sent, self._response = await super()._send(proxy, fields, wait)
        return sent, self._response

    def _retry_start(self, wait_deadline: float, failing_since: float) -> float:
        # Only a blocked process sees the first failure later than this. It has not retried yet.
        return max(min(wait_deadline, failing_since), failing_since - CALL_TIMEOUT)

    def _adapt_ttl(self, error: Invalid) -> None:
        if error._field == "ttl" and self.has_requested_ttl:
            _last_refusals[self._manager] = _Refusal(self._request.ttl, clock.now() + _REFUSAL_LIFETIME)
            self._omit_ttl()
        elif self._assumes_refusal and self.is_hold:  # The limits may now allow only the TTL.
            self._assumes_refusal = False
            _last_refusals.pop(self._manager, None)
            self._message = self._request.message(self._message["requestId"])
        else:
            raise error

    def _omit_ttl(self) -> None:
        del self._message["ttl"]  # Only the proxy's default is sure to be within its limit.
        if self._timeout < math.inf:
            self._message.update(mode="LOCK_MODE_HOLD", holdFor=format_duration(self._timeout))
