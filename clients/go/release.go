package redlockd

import (
	"context"
	"errors"
	"time"
)

var errNotHeld = errors.New("the nodes no longer stored it at the time of the release")

// release releases a lease. It tries first and then the other proxies, until one reports an outcome
// or the lease expires at deadline. The lock stays unavailable until minHoldUntil. The error is
// errNotHeld if the lease had already ended. wasValid is set if the lease had not expired when its
// holder finished.
func (c *Client) release(ctx context.Context, first *proxy, lockID string, deadline, minHoldUntil time.Duration, wasValid bool) error {
	end := deadline
	// Release an expired lease too, because a renewal whose response was lost may have extended it.
	deadline = atLeast(saturatingAdd(now(), callTimeout), deadline)
	var errs proxyErrors
	mayHaveReleased := false
	for proxy := first; ; proxy = c.passOver(proxy) {
		request := releaseRequest{LockID: lockID, KeepFor: jsonDuration(atLeast(0, minHoldUntil-now()))}
		response, err := c.sendRelease(ctx, proxy, request)
		switch {
		case err == nil && response.Outcome == outcomeReleased:
			return nil
		case err == nil && response.Outcome == outcomeNotHeld:
			if wasValid && (now() >= end || mayHaveReleased) {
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
		mayHaveReleased = mayHaveReleased || !failed.isDialError
		delay := errs.add(proxy, failed)
		if now()+delay >= deadline || ctx.Err() != nil || c.skipsRetries {
			return errs.combined()
		}
		sleep(ctx, delay)
	}
}

// sendRelease makes one release attempt, in a call batch if possible.
func (c *Client) sendRelease(ctx context.Context, proxy *proxy, request releaseRequest) (response releaseResponse, err error) {
	// Close cancels batches, so a release that outlasts Close is sent singly.
	if ctx == c.calls {
		defer proxy.batcher.trackCall()()
		if result, err := proxy.callInBatch(ctx, callRequest{Release: &request}, nil); err != errNotBatched {
			return result.Release, err
		}
	}
	err = proxy.call(ctx, proxy.calls, lockService+"Release", request, &response)
	return response, err
}
