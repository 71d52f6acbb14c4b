package redlockd

import (
	"context"
	"errors"
	"net/http/httptrace"
	"sync/atomic"
	"time"
)

var errNotHeld = errors.New("the nodes no longer stored it at the time of the release")

// endedLease is a lease to release.
type endedLease struct {
	name, lockID string
	// end is the lease's expiry time, and storedUntil the end of a hold that outlasts it, or 0.
	end, storedUntil time.Duration
	// minHoldUntil is the time until which the lock must stay unavailable.
	minHoldUntil time.Duration
	// wasValid is set if the lease had not expired when its holder finished.
	wasValid bool
}

// release releases a lease. It tries first and then the other proxies, until one reports an outcome
// or the lock has become free by itself. The error is errNotHeld if the lease had already ended.
func (c *Client) release(ctx context.Context, first *proxy, lease endedLease) error {
	// Release an expired lease too, because a renewal whose response was lost may have extended it.
	deadline := max(saturatingAdd(c.clock.now(), callTimeout), lease.end, lease.storedUntil)
	var errs proxyErrors
	mayHaveReleased := false
	for proxy := first; ; proxy = c.passOver(proxy) {
		response, err := c.sendRelease(ctx, proxy, lease)
		switch {
		case err == nil && response.Outcome == outcomeReleased:
			return nil
		case err == nil && response.Outcome == outcomeNotHeld:
			if lease.wasValid && (c.clock.now() >= lease.end || mayHaveReleased) {
				// The lease expired during the release, or an attempt whose response was lost
				// released it. In both cases, the work finished while the lock was held.
				return nil
			}
			return errNotHeld
		case err == nil:
			err = proxy.unavailable("the Release response has no outcome")
		}
		failed, isRetryable := err.(*Unavailable)
		if !isRetryable {
			return err
		}
		mayHaveReleased = mayHaveReleased || !failed.hadNoEffect
		delay := errs.add(proxy, failed)
		if c.clock.now()+delay >= deadline || ctx.Err() != nil || c.skipsRetries {
			return errs.combined()
		}
		sleep(ctx, delay)
	}
}

// sendRelease makes one release attempt, in a call batch if possible.
func (c *Client) sendRelease(ctx context.Context, proxy *proxy, lease endedLease) (response releaseResponse, err error) {
	lane := proxy.batcher.laneFor(lease.name)
	if err := proxy.takePermit(ctx, lane.releases); err != nil {
		return response, err
	}
	defer lane.releases.release()
	request := releaseRequest{LockID: lease.lockID, KeepFor: jsonDuration(max(0, lease.minHoldUntil-c.clock.now()))}
	// Close cancels batches, so a release that outlasts Close is sent singly.
	if ctx == c.calls {
		defer proxy.batcher.trackCall()()
		if result, _, err := proxy.callInBatch(ctx, lane, callRequest{Release: &request}, nil); err != errNotBatched {
			return result.Release, err
		}
	}
	if err := proxy.takePermit(ctx, lane.connections); err != nil {
		return response, err
	}
	defer lane.connections.release()
	var gotConn atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { gotConn.Store(true) }})
	err = proxy.call(ctx, proxy.calls, lockService+"Release", request, &response)
	markUnsent(err, gotConn.Load())
	return response, err
}
