package redlockd

import (
	"context"
	"time"
)

const (
	// maxTickInterval is the longest that renewLoop sleeps. Timers stop while the host is suspended
	// but leases still expire, so the loop must check the lease clock regularly.
	maxTickInterval = 100 * time.Millisecond
	// maxRunningHooks limits the goroutines that a blocked [Config.OnRenewalError] can accumulate.
	// Further errors are not reported until some calls return.
	maxRunningHooks = 4096
)

// startRenewing registers a lease, or returns false if the client is closed. One goroutine,
// renewLoop, schedules the renewals of all leases and runs for as long as there are any.
func (c *Client) startRenewing(lease *heldLock) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosed {
		return false
	}
	c.leases[lease] = struct{}{}
	if !c.isRenewing {
		c.isRenewing = true
		c.renewer.Add(1)
		go c.renewLoop()
	}
	if atMost(lease.due, lease.maxHoldSignal) < c.nextCheck {
		c.wakeRenewer()
	}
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
	defer c.renewer.Done()
	for {
		nextCheck, isRenewing := c.tick()
		if !isRenewing {
			return
		}
		timer := time.NewTimer(nextCheck - now())
		select {
		case <-timer.C:
		case <-c.wake:
		}
		timer.Stop()
	}
}

// tick starts all due renewals and removes leases that have ended. It returns the time of the next
// tick and whether any leases remain.
func (c *Client) tick() (nextCheck time.Duration, isRenewing bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	at := now()
	c.nextCheck = at + maxTickInterval
	for lease := range c.leases {
		due, isActive := lease.tick(at)
		if isActive {
			c.nextCheck = atMost(due, c.nextCheck)
		} else {
			delete(c.leases, lease)
		}
	}
	c.isRenewing = len(c.leases) > 0
	return c.nextCheck, c.isRenewing
}

// tick starts a renewal or a forced release if one is due. It returns when the lease next needs a
// tick and whether it needs one at all.
func (h *heldLock) tick(at time.Duration) (due time.Duration, isActive bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.checkHeld(at) {
		if !h.isEnded && at >= h.releaseAt {
			h.startRelease(true)
		}
		return h.releaseAt, !h.isEnded && h.releaseAt != never
	}
	if at >= h.due {
		proxy := h.next
		h.client.run(func() { h.renew(proxy) })
		// If this proxy has not responded by the new due time, the next proxy is tried as well.
		h.next, h.due = proxy.next, at+atLeast(h.ttl/20, (h.lostAt()-at)/4)
	}
	return atMost(atMost(h.lostAt(), h.maxHoldSignal), h.due), true
}

// renewal is the result of a Renew request.
type renewal struct {
	// sent is the time just before the request was sent, and end is the expiry time in the response.
	sent, end time.Duration
	// lossReason is empty if the lease was renewed.
	lossReason string
}

// renew sends one Renew request.
func (p *proxy) renew(ctx context.Context, request renewRequest) (renewal, error) {
	var response renewResponse
	sent := now()
	switch err := p.call(ctx, lockService+"Renew", request, &response); {
	case err != nil:
		return renewal{}, err
	case response.Renewed != nil:
		return renewal{sent: sent, end: response.Renewed.end(sent)}, nil
	case response.Lost != nil:
		return renewal{sent: sent, end: response.Lost.end(sent), lossReason: response.Lost.reason()}, nil
	}
	return renewal{}, p.unavailable("the Renew response has no result")
}

func (h *heldLock) renew(via *proxy) {
	result, err := via.renew(h.calls, renewRequest{LockID: *h.lockID, TTL: jsonDuration(h.ttl)})
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.checkHeld(now()) {
		return
	}
	if err == nil {
		h.applyRenewal(via, result)
		return
	}
	h.errs.add(via, err)
	h.client.reportRenewalError(h.name, err)
	if h.next != h.last {
		h.due = now()
		h.client.wakeRenewer()
	}
}

// reportRenewalError calls [Config.OnRenewalError] without letting it delay or stop renewals.
func (c *Client) reportRenewalError(name string, err error) {
	if c.onRenewalError == nil || c.runningHooks.Load() >= maxRunningHooks {
		return
	}
	c.runningHooks.Add(1)
	go func() {
		defer c.runningHooks.Add(-1)
		defer func() { _ = recover() }()
		c.onRenewalError(name, err)
	}()
}

// The methods below require h.mu to be held.

// applyRenewal extends a held lease or marks it as lost.
func (h *heldLock) applyRenewal(via *proxy, result renewal) {
	if result.lossReason != "" {
		h.end = atMost(h.end, result.end)
		h.markLost(result.lossReason)
		h.client.reportRenewalError(h.name, h.lost)
		return
	}
	h.end = atLeast(h.end, result.end)
	h.scheduleRenewal(via)
}

// scheduleRenewal schedules the next renewal after a grant or a successful renewal.
func (h *heldLock) scheduleRenewal(by *proxy) {
	at := now()
	h.last, h.next, h.errs = by, by, proxyErrors{}
	h.due = at + atMost(h.ttl/3, (h.lostAt()-at)/2)
}
