package redlockd

import (
	"context"
	"net/http/httptrace"
	"sync/atomic"
)

const revokeMethod = "redlock.v1.OperatorService/Revoke"

// ForceRelease frees a lock at once, whoever holds it, and reports whether it ended a lease or an
// AtMostEvery period. It needs the force permission.
//
// A holder that is still running finds the loss only at its next renewal, so the lock can have two
// holders until then. To release a lock safely in another process, use [Lease.Detach].
//
// The error is an *Unavailable, *NotAllowed or *Invalid, or ctx.Err(). A failed request that may have
// freed the lock is not repeated, because that could end the next holder's lease.
func (c *Client) ForceRelease(ctx context.Context, name string) (wasHeld bool, err error) {
	if err := (Options{}).check(name); err != nil {
		return false, err
	}

	var inDoubt error
	err = c.callAnyProxy(ctx, c.first.Load(), retryTimeout, func(via *proxy) (err error) {
		wasHeld, err = via.revokeNow(ctx, name)
		if failed, ok := err.(*Unavailable); ok && !failed.hadNoEffect && ctx.Err() == nil {
			c.passOver(via)
			inDoubt = failed
			return nil
		}
		return err
	})
	if inDoubt != nil {
		return false, inDoubt
	}
	return wasHeld, err
}

// revokeNow sends one Revoke request that deletes the leases on a name.
func (p *proxy) revokeNow(ctx context.Context, name string) (wasHeld bool, err error) {
	var gotConn atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { gotConn.Store(true) }})

	var response revokeResponse
	err = p.call(ctx, p.calls, revokeMethod, revokeRequest{Name: name, Reason: "released by name", Now: true}, &response)
	markUnsent(err, gotConn.Load())
	if err == nil && response.Deleted == nil && response.Free == nil {
		err = p.unavailable("the Revoke response has no outcome")
	}
	return response.Deleted != nil, err
}
