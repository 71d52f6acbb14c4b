package redlockd

import (
	"context"
	"time"
)

// abandonDelay is how long an interrupted attempt may stay open before an abandon request follows.
const abandonDelay = time.Second

// recordUnanswered records an attempt whose result is unknown. A second one at the same proxy is
// recorded as nil, because no single response can then make the abandon request unnecessary.
func (a *acquisition) recordUnanswered(at *proxy, unanswered *attempt) {
	if a.unanswered == nil {
		a.unanswered = make(map[*proxy]*attempt)
	}
	if _, hasEarlier := a.unanswered[at]; hasEarlier {
		unanswered = nil
	}
	a.unanswered[at] = unanswered
}

// abandonUnanswered sends, in the background, an abandon request to each proxy at which an attempt
// may still be queued or hold the lock.
func (a *acquisition) abandonUnanswered() {
	for at, unanswered := range a.unanswered {
		a.client.run(func() {
			if unanswered == nil || !unanswered.awaitResponse(a.client.open) {
				a.abandon(at)
			}
		})
	}
}

// awaitResponse reports whether the proxy responds within abandonDelay and before ctx is done.
func (t *attempt) awaitResponse(ctx context.Context) bool {
	timeout := time.NewTimer(abandonDelay)
	defer timeout.Stop()
	select {
	case <-t.done:
		return !t.isResultUnknown()
	case <-timeout.C:
	case <-ctx.Done():
	}
	return false
}

// abandon removes earlier attempts from a proxy's wait queue and releases the lock if one of them
// holds it. If that proxy is unavailable, any other proxy can still release the lock.
func (a *acquisition) abandon(at *proxy) {
	request := a.request
	request.Abandon = true
	try := func(via *proxy) error {
		connections := via.batcher.laneFor(request.Name).connections
		if err := via.takePermit(a.client.acquires, connections); err != nil {
			return err
		}
		request.Attempt = a.attempts.Add(1)
		ctx, cancel := context.WithTimeout(a.client.acquires, callTimeout)
		defer cancel()
		grant, err := via.acquire(ctx, request)
		connections.release()
		a.client.discard(grant)
		return err
	}
	// If every attempt fails, a lease that remains expires by itself.
	_ = a.client.callAnyProxy(a.client.acquires, at, retryTimeout, func(via *proxy) error {
		err := try(via)
		if isHeldByCopy(err) {
			err = try(via)
		}
		return err
	})
}

// discard releases a grant that no caller has received. It does nothing if the grant is nil.
func (c *Client) discard(grant *grant) {
	if grant != nil {
		// If the release fails, the lease expires after its TTL.
		_ = c.release(c.calls, grant.from, endedLease{name: grant.name, lockID: grant.LockID, end: grant.end})
	}
}
