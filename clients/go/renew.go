package redlockd

import (
	"context"
	"net/http/httptrace"
	"time"
)

// maxRunningHooks limits the goroutines that a blocked [Config.OnRenewalError] can accumulate.
// Further errors are not reported until some calls return.
const maxRunningHooks = 4096

// renewal is the result of a Renew request.
type renewal struct {
	// sent is the time just before the request was sent, and end is the expiry time in the response.
	sent, end time.Duration
	// lossReason is empty if the lease was renewed.
	lossReason string
}

// renew sends one Renew request.
func (p *proxy) renew(ctx context.Context, pool *connectionPool, request renewRequest) (renewal, error) {
	var response renewResponse
	sent := p.clock.now()
	if err := p.call(ctx, pool, lockService+"Renew", request, &response); err != nil {
		return renewal{}, err
	}
	return p.toRenewal(response, sent, p.clock.now())
}

// toRenewal converts the response to a renewal that was sent and received at the given times.
func (p *proxy) toRenewal(response renewResponse, sent, received time.Duration) (renewal, error) {
	switch {
	case response.Renewed != nil:
		return renewal{sent: sent, end: response.Renewed.end(sent, received)}, nil
	case response.Lost != nil:
		return renewal{sent: sent, end: response.Lost.end(sent, received), lossReason: response.Lost.reason()}, nil
	}
	return renewal{}, p.unavailable("the Renew response has no result")
}

func (h *heldLock) renewRequest() renewRequest {
	return renewRequest{LockID: *h.lockID, TTL: jsonDuration(h.ttl)}
}

// startSingleRenewal renews the lease in the background with a Renew request of its own.
func (h *heldLock) startSingleRenewal(via *proxy) {
	h.client.run(func() {
		ctx, finish := h.trackRenewal()
		result, err := via.renew(ctx, via.renewals, h.renewRequest())
		finish()

		h.client.mu.Lock()
		defer h.client.mu.Unlock()
		h.finishAttempt(via, result, err, h.client.clock.now())
	})
}

// trackRenewal returns the context for a single renewal. The renewal counts in h.sentRenewals from the
// moment that it has a connection until finish is called.
func (h *heldLock) trackRenewal() (ctx context.Context, finish func()) {
	isSent := false
	setSent := func(isNowSent bool) {
		h.mu.Lock()
		defer h.mu.Unlock()
		if isNowSent && !isSent {
			h.sentRenewals++
		} else if isSent && !isNowSent {
			h.sentRenewals--
		}
		isSent = isNowSent
		h.cancelRenewalsUnlessSent()
	}
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { setSent(true) }}
	return httptrace.WithClientTrace(h.calls, trace), func() { setSent(false) }
}

// finishAttempt applies the outcome of a renewal attempt. It requires the client's mutex to be held.
func (h *heldLock) finishAttempt(via *proxy, result renewal, err error, at time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	defer h.reschedule()
	if h.awaited == via {
		h.awaited = nil
	}
	if !h.checkHeld(at) {
		return
	}
	if err == nil {
		h.applyRenewal(via, result, at)
		return
	}
	h.errs.add(via, err)
	h.client.reportRenewalError(h.name, err)
	if h.next != h.last {
		h.due = at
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

// canBatch reports whether the next attempt may be part of a batch. That applies to the regular
// renewal, and to the first retry if it goes to another proxy. Single retries would open many
// connections there, whose TLS handshakes can outlast a short lease.
func (h *heldLock) canBatch() bool {
	return h.attempts == 0 || h.attempts == 1 && h.next != h.last
}

// beginAttempt records the start of a renewal attempt and returns the proxy to send it to. If that
// proxy has not responded by the new due time, the next proxy is tried as well.
func (h *heldLock) beginAttempt(at time.Duration) *proxy {
	if h.awaited != nil {
		// The lease may not last until the previous attempt times out.
		h.awaited.renewals.markSuspect()
	}

	via := h.next
	h.awaited = via
	h.next = via.next
	h.attempts++
	h.due = at + max(h.ttl/20, (h.lostAt()-at)/4)
	return via
}

// applyRenewal extends a held lease or marks it as lost.
func (h *heldLock) applyRenewal(via *proxy, result renewal, at time.Duration) {
	if result.lossReason != "" {
		h.end = min(h.end, result.end)
		h.markLost(result.lossReason)
		h.client.reportRenewalError(h.name, h.lost)
		return
	}
	h.end = max(h.end, result.end)
	h.planRenewal(via, at)
}

// planRenewal sets the time and proxy of the regular renewal that follows a grant or a renewal.
func (h *heldLock) planRenewal(by *proxy, at time.Duration) {
	period := h.ttl / 3
	// An outage ends for all leases at once. They return to their old rhythm, or they would be
	// renewed in one burst from then on. Only the first of several responses ends the period.
	if h.attempts > 0 && period > 0 {
		lateness := max(at-h.regularDue, 0) % period
		h.regularDue = at + period - lateness
	}
	h.regularDue = min(h.regularDue, at+min(period, (h.lostAt()-at)/2))
	h.due = h.regularDue
	h.last, h.next, h.errs, h.attempts = by, by, proxyErrors{}, 0
}
