"""The state of a held lease."""

import math
import os
import threading
from collections.abc import Callable

from . import clock
from .errors import Lost
from .interrupts import reraise_interrupt
from .messages import NOT_HELD, REVOKED
from .options import LockRequest

type Row = list[float] | memoryview[float]

# The mutable state of a lease is a row of floats, so that the renewal process can update it in
# shared memory. The columns are the expiry time, the send time of the last successful renewal, the
# index of the proxy that served it, and the loss reason that a proxy reported (0 if none).
ROW_WIDTH = 4
_END, _RENEWED, _PROXY, _LOST = range(ROW_WIDTH)

_REASONS = {NOT_HELD: "the nodes no longer store it", REVOKED: "an operator revoked it"}


class LeaseState:
    """The state of one lease. Any thread may use it.

    There is no mutex, because a forked child could inherit it locked. Instead, `_losses` is
    append-only, and its first entry marks the lease as permanently lost.
    """

    def __init__(self, request: LockRequest, row: Row, granted: float) -> None:
        self.name = request.name
        self.ttl = request.ttl
        self.notice = request.effective_notice
        #: The fencing token, or `None` if the lease was granted without one.
        self.token: int | None = None
        self.slot = 0
        #: The secret lock ID. Anyone who knows it can release the lock.
        self.lock_id = ""
        self.has_min_hold = bool(request.at_most_every)
        #: The end of the `at_most_every` period, or 0 if there is none.
        self._period_end = granted + request.at_most_every if request.at_most_every else 0.0
        #: The time until which a release keeps the lock unavailable, or 0 if the work has failed.
        self.min_hold_until = granted + (request.at_most_every or 0.0)
        #: The time at which `at_most_for` ends the lease.
        self.max_hold_until = granted + (request.at_most_for or math.inf)
        #: Whether the lease was granted as shared, or may have been downgraded.
        self.is_shared = request.shared
        #: The error from the last failed renewal. A successful renewal clears it.
        self.last_error = ""
        #: Non-blocking functions that are called once, on any thread, when the lease is lost.
        self.listeners: dict[object, Callable[[Lost], None]] = {}
        #: One key for each unreleased handle. Only a reentrant lock has several.
        self.handles: set[object] = set()
        #: Whether the work runs in a `with` block that has not ended.
        self.has_open_block = False
        #: The thread that acquired the lease.
        self.holder: threading.Thread | None = None
        #: The thread or task whose result decides about the `at_most_every` period, if any.
        self.worker: object = None
        self._pid = os.getpid()
        self._row = row
        #: The value of `renewed` that `next_event` last read, and the end of that renewal period.
        self._renewal_period = -math.inf, math.inf
        self._losses: list[Lost] = []
        # Append-only like `_losses`. Most leases never need their event, which is costly to create.
        self._events: list[threading.Event] = []

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the lease is lost or released."""
        if not self._events:
            self._events.append(threading.Event())
        event = self._events[0]
        # `mark_lost` writes and reads in the opposite order, so one of the two sets the event.
        if self._losses and not event.is_set():
            event.set()
        return event

    @property
    def end(self) -> float:
        """The time at which the lease expires on the nodes."""
        return self._row[_END]

    @property
    def stored_until(self) -> float:
        """The time at which both the lease and its `at_most_every` period have ended."""
        return max(self._row[_END], self._period_end)

    @property
    def valid_until(self) -> float:
        """The time at which the lease expires or reaches `at_most_for`."""
        return min(self._row[_END], self.max_hold_until)

    @property
    def renewed(self) -> float:
        """The send time of the last successful renewal, or the start of the first TTL."""
        return self._row[_RENEWED]

    @property
    def proxy(self) -> int:
        """The index of the proxy that granted or last renewed the lease."""
        return int(self._row[_PROXY])

    @property
    def expiry_signal_at(self) -> float:
        """The time by which a renewal must succeed."""
        return self._row[_END] - self.notice

    @property
    def lost_at(self) -> float:
        """The time at which the lease is declared lost unless it is renewed."""
        return min(self._row[_END], self.max_hold_until) - self.notice

    def next_event(self, fraction: float) -> float:
        """Returns when to renew (once per `fraction` of the TTL) or signal a loss."""
        renewed, period = self._row[_RENEWED], self.ttl * fraction
        previous, due = self._renewal_period
        if renewed != previous and period > 0:
            # An outage ends for all leases at once. They return to their old rhythm, or they would
            # be renewed in one burst from then on.
            lateness = max(renewed - due, 0) % period
            due = renewed + period - lateness
            self._renewal_period = renewed, due
        # The proxy shortens renewals after an operator has lowered the maximum TTL.
        delay = min(period, (self._row[_END] - self.notice - renewed) * 2 / 3)
        return min(due, renewed + delay, self.lost_at)

    @property
    def loss(self) -> Lost | None:
        """The `Lost` error, if any. Reading this also detects a loss."""
        self.detect_loss()
        return self._losses[0] if self._losses else None

    def raise_if_lost(self) -> None:
        """Raises `Lost` if the lease has ended."""
        if loss := self.loss:
            raise loss

    def detect_loss(self) -> None:
        """Signals a loss that follows from a fork, a proxy's response or the time."""
        if self._pid != os.getpid():
            self.disown()
        elif self._losses:
            return
        elif self._row[_LOST]:
            self.mark_lost(_REASONS[self._row[_LOST]])
        elif clock.now() >= self.lost_at:
            if self.max_hold_until <= self.end:
                self.mark_lost("it reached its at_most_for limit")
            else:
                self.mark_lost(f"no proxy renewed it in time{self.last_error and ': '}{self.last_error}")

    def has_ended(self, now: float) -> bool:
        """Returns whether the lease is lost at the time `now`. Does not signal the loss."""
        return bool(self._losses or self._row[_LOST]) or now >= self.lost_at

    def extend(self, proxy: int, sent: float, end: float, now: float = math.inf) -> None:
        """Records a successful renewal. Never shortens the lease or revives a lost one.

        `now` is a time after the response arrived. Passing it saves a clock read for each lease.
        """
        if not self.has_ended(now) or self.loss is None:
            self._row[_END], self._row[_RENEWED], self._row[_PROXY] = max(self.end, end), sent, proxy
            self.last_error = ""

    def record_loss(self, end: float, reason: float) -> None:
        """Records that a proxy reported the lease as lost, with an expiry of at most `end`."""
        self._row[_LOST], self._row[_END] = reason, min(self.end, end)
        self.detect_loss()

    def mark_lost(self, detail: str) -> None:
        """Marks the lease as permanently lost and fires the loss signal."""
        if not self._losses:
            self._losses.append(Lost(self.name, detail))
        if self._events:
            self._events[0].set()
        if self.listeners:
            self._notify()

    def add_listener(self, key: object, listener: Callable[[Lost], None]) -> None:
        """Registers a listener. Calls it at once if the lease is already lost."""
        self.listeners[key] = listener
        if self._losses:
            self._notify()

    def _notify(self) -> None:
        while self.listeners:
            try:
                _, listener = self.listeners.popitem()
            except KeyError as error:  # Another thread took the last listener.
                reraise_interrupt(error)
            else:
                listener(self._losses[0])

    def disown(self) -> None:
        """Marks the lease as lost in a forked child, without calling the parent's listeners."""
        self._pid = os.getpid()
        # Replace the event: another thread may have held its lock at the time of the fork.
        self._events = []
        self.listeners.clear()
        self.move_to([0.0] * ROW_WIDTH)
        self.mark_lost("the lease belongs to the parent of this forked process")

    def move_to(self, row: Row) -> None:
        """Copies the state to another row and uses that row from now on."""
        for column, value in enumerate(self._row):
            row[column] = value
        self._row = row
