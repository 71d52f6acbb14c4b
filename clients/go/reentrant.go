package redlockd

import "context"

// leaseKey is the context key for the lease that a client holds on a name.
type leaseKey struct {
	client *Client
	name   string
}

// withLease records a lease in its holder's context, under each of its names.
func withLease(ctx context.Context, lease *Lease, moreNames []string) context.Context {
	ctx = context.WithValue(ctx, leaseKey{lease.held.client, lease.name}, lease)
	for _, name := range moreNames {
		ctx = context.WithValue(ctx, leaseKey{lease.held.client, name}, lease)
	}
	return ctx
}

// reenter returns a nested lease if ctx belongs to a holder of the lock. It returns no lease and no
// error if the lock has to be acquired.
func (c *Client) reenter(ctx context.Context, name string, options Options) (context.Context, *Lease, error) {
	enclosing, _ := ctx.Value(leaseKey{c, name}).(*Lease)
	if enclosing == nil {
		return ctx, nil, nil
	}
	held := enclosing.held
	held.mu.Lock()
	defer held.mu.Unlock()
	if _, isHolder := held.holders[enclosing]; !isHolder {
		return ctx, nil, nil
	}
	if !held.checkHeld(c.clock.now()) {
		return ctx, nil, held.endedError()
	}
	if ctx.Err() != nil {
		return ctx, nil, ctx.Err()
	}
	if !held.covers(ctx, options) {
		return ctx, nil, &Invalid{Detail: "Reentrant: the enclosing lease of " + sanitize(name) +
			" does not cover this request; use the same Shared, And, Subtree and Slots, or release it first"}
	}
	if !enclosing.HasToken() && !options.BestEffortToken {
		return ctx, nil, &Invalid{Detail: "Reentrant: the enclosing lease of " + sanitize(name) +
			" has no fencing token; set BestEffortToken in both calls or in neither"}
	}
	ctx, lease := held.addHolder(ctx, name)
	lease.isNested = true
	return withLease(ctx, lease, options.And), lease, nil
}

// covers reports whether the lock excludes every holder that a request would exclude. It requires
// h.mu to be held.
func (h *heldLock) covers(ctx context.Context, request Options) bool {
	for _, name := range request.And {
		if lease, _ := ctx.Value(leaseKey{h.client, name}).(*Lease); lease == nil || lease.held != h {
			return false
		}
	}
	return (request.Shared || !h.isShared) && (h.isSubtree || !request.Subtree) && (h.slots <= 1 || h.slots <= request.Slots)
}
