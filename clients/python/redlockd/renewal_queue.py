"""The timers of the leases that are waiting for their next regular renewal."""

import heapq
import itertools
import math

from .state import LeaseState

# Fraction of its own TTL by which a lease is renewed early, to share another lease's renewal.
_EARLY_FRACTION = 1 / 12


class RenewalQueue:
    """Orders leases by their next event, which is a renewal or a loss signal.

    Any thread may call `remove`. All other methods are for the background thread. The heaps store
    ticket numbers instead of leases, so that a removed lease is freed at once.
    """

    def __init__(self, fractions: dict[LeaseState, float]) -> None:
        #: The held leases, each with the fraction of its TTL after which it is renewed.
        self._fractions = fractions
        self._states: dict[int, LeaseState] = {}
        self._tickets: dict[LeaseState, int] = {}
        self._ticket_numbers = itertools.count(1)
        self._by_due_time: list[tuple[float, int]] = []
        self._by_early_time: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._states)

    def add(self, state: LeaseState) -> None:
        """Queues a lease that is not in the queue, unless the lease is no longer held."""
        ticket, due = next(self._ticket_numbers), self._due_time(state)
        self._states[ticket] = state
        self._tickets[state] = ticket
        heapq.heappush(self._by_due_time, (due, ticket))
        if due < state.lost_at:
            heapq.heappush(self._by_early_time, (due - state.ttl * _EARLY_FRACTION, ticket))
        # This check comes last, because another thread may release the lease at any point.
        if state not in self._fractions:
            self.remove(state)

    def remove(self, state: LeaseState) -> bool:
        """Removes a lease. Returns false if it was not queued."""
        return self._states.pop(self._tickets.pop(state, 0), None) is not None

    def next_due_time(self) -> float:
        """Returns the time of the earliest event, or infinity if the queue is empty."""
        for heap in (self._by_due_time, self._by_early_time):
            if len(heap) > 2 * len(self._states) + 64:
                heap[:] = sorted(entry for entry in heap if entry[1] in self._states)
        while self._by_due_time:
            due, ticket = self._by_due_time[0]
            state = self._states.get(ticket)
            if state is not None and self._due_time(state) <= due:
                return due
            heapq.heappop(self._by_due_time)
            # A downgrade or the renewal process has renewed the lease since it was queued.
            if state is not None and self.remove(state):
                self.add(state)
        return math.inf

    def take_due(self, now: float) -> list[LeaseState]:
        """Removes and returns the due leases. If one needs a renewal, adds those due soon."""
        taken = []
        while self.next_due_time() <= now:
            state = self._states.get(heapq.heappop(self._by_due_time)[1])
            if state is not None and self.remove(state):
                taken.append(state)
        if all(state.has_ended(now) for state in taken):
            return taken
        while self._by_early_time and self._by_early_time[0][0] <= now:
            state = self._states.get(heapq.heappop(self._by_early_time)[1])
            if state is not None and self.remove(state):
                if self._due_time(state) - state.ttl * _EARLY_FRACTION <= now:
                    taken.append(state)
                else:
                    self.add(state)
        return taken

    def _due_time(self, state: LeaseState) -> float:
        return state.next_event(self._fractions.get(state, 0.0))
