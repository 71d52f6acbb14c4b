package redlockd

import "time"

const (
	// maxTickInterval is the longest that renewLoop sleeps. Timers stop while the host is suspended
	// but leases still expire, so the loop must check the lease clock regularly.
	maxTickInterval = 100 * time.Millisecond
	// joinWindowDivisor limits how early a lease is renewed together with another lease: by its own
	// TTL divided by this number, which is a quarter of its renewal period.
	joinWindowDivisor = 12
	// retryJoinWindowDivisor is the corresponding limit for a retry. The leases of a hung batch are
	// retried after a quarter of their remaining time, so their retries lie four times closer.
	retryJoinWindowDivisor = 4 * joinWindowDivisor
)

// startRenewing registers a lease, or returns false if the client is closed. One goroutine,
// renewLoop, schedules the renewals of all leases and runs for as long as there are any.
func (c *Client) startRenewing(lease *heldLock) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosed {
		return false
	}
	if !c.isRenewing {
		c.isRenewing = true
		c.renewer.Go(c.renewLoop)
	}
	lease.mu.Lock()
	defer lease.mu.Unlock()
	lease.reschedule()
	return true
}

// wakeRenewer makes renewLoop tick immediately.
func (c *Client) wakeRenewer() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

func (c *Client) renewLoop() {
	for {
		nextCheck, isRenewing := c.tick()
		if !isRenewing {
			return
		}
		timer := time.NewTimer(nextCheck - c.clock.now())
		select {
		case <-timer.C:
		case <-c.wake:
		}
		timer.Stop()
	}
}

// tick starts all due renewals and forced releases. It returns the time of the next tick and
// whether any leases remain.
func (c *Client) tick() (nextCheck time.Duration, isRenewing bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	at := c.clock.now()
	// Keeps reschedule from waking the loop, which is running.
	c.nextCheck = 0
	hasBatchableRenewal := false
	for _, lease := range c.ticks.popDue(at) {
		if lease.tick(at) {
			hasBatchableRenewal = true
		}
	}
	if hasBatchableRenewal {
		c.startBatchableRenewals(at)
	}
	c.nextCheck = min(at+maxTickInterval, c.ticks.earliest())
	c.isRenewing = len(c.ticks) > 0
	return c.nextCheck, c.isRenewing
}

// tick signals a loss, or starts a single retry or a forced release, if one is due. It reports
// whether an attempt that can be batched is due, which the caller must then start.
func (h *heldLock) tick(at time.Duration) (isBatchableRenewalDue bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	defer h.reschedule()
	switch {
	case !h.checkHeld(at):
		if !h.isEnded && at >= h.releaseAt {
			h.startRelease(true)
		}
	case at >= h.due && !h.canBatch():
		h.startSingleRenewal(h.beginAttempt(at))
	case at >= h.due:
		return true
	}
	return false
}

// startBatchableRenewals starts every attempt that can be batched and is due or nearly due. It
// requires c.mu to be held.
func (c *Client) startBatchableRenewals(at time.Duration) {
	byProxy := make(map[*proxy][]*heldLock)
	for _, h := range c.joins.popDue(at) {
		h.mu.Lock()
		if h.checkHeld(at) {
			via := h.beginAttempt(at)
			byProxy[via] = append(byProxy[via], h)
		}
		h.reschedule()
		h.mu.Unlock()
	}
	for via, leases := range byProxy {
		c.startRenewals(via, leases, at)
	}
}

// reschedule updates the lease's entries in the client's queues after its state has changed. It
// requires the client's mutex and h.mu to be held.
func (h *heldLock) reschedule() {
	tickAt, joinAt := never, never
	switch {
	case h.isEnded:
	case h.lost != nil:
		tickAt = h.releaseAt
	default:
		tickAt = min(h.lostAt(), h.maxHoldSignal, h.due)
		if h.attempts == 0 {
			joinAt = h.due - h.ttl/joinWindowDivisor
		} else if h.canBatch() {
			joinAt = h.due - h.ttl/retryJoinWindowDivisor
		}
	}
	c := h.client
	c.ticks.set(&h.tickEntry, h, tickAt)
	c.joins.set(&h.joinEntry, h, joinAt)
	// Close waits for renewLoop, which ends at its first tick without leases.
	if tickAt < c.nextCheck || c.isClosed && len(c.ticks) == 0 {
		c.wakeRenewer()
	}
}
