package redlockd

import (
	"context"
	"net/http/httptrace"
	"sync/atomic"
)

const (
	revokeMethod = "redlock.v1.OperatorService/Revoke"
	revokeReason = "released by name"
	// noLease is a lease ID that matches no lease.
	noLease = "0000000000000000"
)

// ForceRelease frees a lock at once, whoever holds it, and reports whether it ended a lease or an
// AtMostEvery period. It needs the force permission.
//
// A holder that is still running finds the loss only at its next renewal, so the lock can have two
// holders until then. To release a lock safely in another process, use [Lease.Detach].
//
// The error is an *Unavailable, *NotAllowed or *Invalid, or ctx.Err(). A call that has failed may
// still revoke a lease, even a later one, but it cannot free a later holder's lock.
func (c *Client) ForceRelease(ctx context.Context, name string) (wasHeld bool, err error) {
	if err := (Options{}).check(name); err != nil {
		return false, err
	}

	// This request deletes only the guards of a long hold, which block a name without being a lease.
	if err := c.deleteLease(ctx, name, noLease); err != nil {
		return false, err
	}

	// Any request can arrive late, so only one that names its lease may free the lock.
	revoked, err := c.revoke(ctx, revokeRequest{Name: name, Reason: revokeReason})
	if err != nil {
		return false, err
	}
	leases := revoked.leases()
	for _, lease := range leases {
		if err := c.deleteLease(ctx, name, lease); err != nil {
			return false, err
		}
	}
	return len(leases) > 0, nil
}

// deleteLease frees a lock if this lease holds it. The proxy's rejection for another holder is no error.
func (c *Client) deleteLease(ctx context.Context, name, lease string) error {
	_, err := c.revoke(ctx, revokeRequest{Name: name, Reason: revokeReason, IfLease: lease, Now: true})
	if _, hasOtherHolder := err.(*Invalid); hasOtherHolder {
		return nil
	}
	return err
}

// revoke sends a Revoke request to the first proxy that accepts it. A request that may have had an
// effect is repeated only if it names a lease, because a copy could act on the next holder.
func (c *Client) revoke(ctx context.Context, request revokeRequest) (response revokeResponse, err error) {
	var inDoubt error
	err = c.callAnyProxy(ctx, c.first.Load(), retryTimeout, func(via *proxy) (err error) {
		response, err = via.revoke(ctx, request)
		failed, isUnavailable := err.(*Unavailable)
		switch {
		case !isUnavailable || failed.hadNoEffect || ctx.Err() != nil:
			return err
		case request.IfLease == noLease && failed.isProxyResponse:
			// The guards can be the reason that the proxy had no quorum, and it has deleted them.
			return nil
		case request.IfLease == noLease || request.IfLease == "":
			c.passOver(via)
			inDoubt = failed
			return nil
		}
		return err
	})
	if inDoubt != nil {
		return response, inDoubt
	}
	return response, err
}

// revoke sends one Revoke request.
func (p *proxy) revoke(ctx context.Context, request revokeRequest) (response revokeResponse, err error) {
	var gotConn atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { gotConn.Store(true) }})

	err = p.call(ctx, p.calls, revokeMethod, request, &response)
	markUnsent(err, gotConn.Load())
	if err == nil && !response.hasOutcome() {
		err = p.unavailable("the Revoke response has no outcome")
	}
	return response, err
}
