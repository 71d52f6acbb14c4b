package redlockd

import (
	"context"
	"sync/atomic"
	"time"
)

// attempt is one Acquire request in flight.
type attempt struct {
	halfCloser
	// dequeuedAt is the time at which the request stopped waiting behind other calls of this client.
	// It is [never] during that wait, and 0 without one.
	dequeuedAt atomic.Int64
	// done is closed once the request has ended and grant and err are set.
	done  chan struct{}
	grant *grant
	err   error
}

// try makes one attempt at one proxy. It interrupts the attempt if ctx is done, the client is
// closed, a health check fails, or the request's wait plus margin elapses. A grant that arrives
// after that is released.
func (a *acquisition) try(ctx context.Context, proxy *proxy, request acquireRequest, margin time.Duration) (*grant, error) {
	c := a.client
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if c.open.Err() != nil {
		return nil, errClosed()
	}
	current := &attempt{done: make(chan struct{})}
	sending, waitEnd := current.trace(c.acquires), a.client.clock.now()+time.Duration(request.Wait)
	c.run(func() {
		defer close(current.done)
		defer current.cancel()
		current.grant, current.err = c.sendAttempt(sending, proxy, request, current)
	})
	err := c.await(ctx, current, proxy, time.Duration(request.Wait), margin)
	if err == nil {
		if current.isResultUnknown() {
			a.recordUnanswered(proxy, current)
		}
		return current.grant, current.err
	}
	current.interrupt()
	if current.wasSent() {
		a.recordUnanswered(proxy, current)
	}
	c.run(func() {
		// A load balancer may hide the half-close, so a grant can arrive until the wait ends.
		timeout := time.AfterFunc(max(0, waitEnd-a.client.clock.now())+callTimeout, current.cancel)
		defer timeout.Stop()
		<-current.done
		c.discard(current.grant)
	})
	return nil, err
}

// sendAttempt sends an attempt, in a call batch if possible. The error is errMustQueue if the next
// attempt must follow at once.
func (c *Client) sendAttempt(ctx context.Context, proxy *proxy, request acquireRequest, current *attempt) (*grant, error) {
	if request.isBatchable() {
		defer proxy.batcher.trackCall()()
	}
	if request.Wait == 0 || request.isBatchable() {
		current.dequeuedAt.Store(int64(never))
		if grant, err := c.sendInLane(ctx, proxy, request, current); err != errNotBatched {
			return grant, err
		}
		current.dequeuedAt.Store(int64(c.clock.now()))
	}
	// A request that waits at the proxy must hold no permit.
	return proxy.acquire(ctx, request)
}

// sendInLane sends an attempt within the limits of its lane. The error is errNotBatched if the request
// has a wait and must be sent singly.
func (c *Client) sendInLane(ctx context.Context, proxy *proxy, request acquireRequest, current *attempt) (*grant, error) {
	lane := proxy.batcher.laneFor(request.Name)
	if err := proxy.takePermit(ctx, lane.acquires); err != nil {
		return nil, err
	}
	defer lane.acquires.release()
	if request.isBatchable() {
		switch result, sent, err := proxy.callInBatch(c.calls, lane, callRequest{Acquire: &request}, current); {
		case err == errNotBatched && request.Wait == 0:
		case err != nil:
			return nil, err
		case result.MustQueue != nil:
			return nil, errMustQueue
		default:
			return proxy.toGrant(request, result.Acquire, sent)
		}
	}
	if err := proxy.takePermit(ctx, lane.connections); err != nil {
		return nil, err
	}
	defer lane.connections.release()
	current.dequeuedAt.Store(int64(c.clock.now()))
	return proxy.acquire(ctx, request)
}

// await returns nil when the attempt has ended, or the reason to stop waiting for it.
func (c *Client) await(ctx context.Context, current *attempt, proxy *proxy, wait, margin time.Duration) error {
	timeout := time.NewTimer(wait + margin)
	defer timeout.Stop()
	var checkDue <-chan time.Time
	if wait > 0 {
		ticker := time.NewTicker(callTimeout)
		defer ticker.Stop()
		checkDue = ticker.C
	}
	// checked is nil while no health check is in flight.
	var checked chan error
	for {
		select {
		case <-current.done:
			return nil
		case <-checkDue:
			if checked == nil {
				result := make(chan error, 1)
				checked = result
				c.run(func() { result <- proxy.checkUsable(c.open) })
			}
		case err := <-checked:
			if err != nil {
				return err
			}
			checked = nil
		case <-timeout.C:
			// The time behind other calls does not count as long as the proxy is serving those.
			left := saturatingAdd(time.Duration(current.dequeuedAt.Load()), wait+margin) - c.clock.now()
			if left = min(left, proxy.timeUntilSilent()); left <= 0 || margin < callTimeout {
				if current.wasSent() {
					proxy.markSuspect()
				}
				return proxy.transportError(context.DeadlineExceeded)
			}
			timeout.Reset(left)
		case <-ctx.Done():
			return ctx.Err()
		case <-c.open.Done():
			return errClosed()
		}
	}
}

// isResultUnknown reports whether an attempt that has ended may have reached a proxy without its
// response reaching the client. That includes a copy of the attempt.
func (t *attempt) isResultUnknown() bool {
	if failed, ok := t.err.(*Unavailable); ok {
		return !failed.isProxyResponse && t.wasSent()
	}
	return isHeldByCopy(t.err)
}

// isHeldByCopy reports whether an attempt was refused because its own copy holds the lock. A higher
// attempt takes over that lease.
func isHeldByCopy(err error) bool {
	failed, ok := err.(*Contended)
	return ok && failed.isHeldByCopy
}
