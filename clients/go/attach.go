package redlockd

import "context"

// Attach continues a lease that another process passed on with [Lease.Detach]. It renews the lease
// immediately and returns it like [Client.Lock]. Of the options, TTL, Notice and AtMostFor apply.
// The lease cannot be re-entered, and its Slot is 0.
//
// The error is a *Lost if the lease has ended. Otherwise it is an *Unavailable, *NotAllowed or
// *Invalid, or ctx.Err(). A failed Attach never releases the lock, so the caller may try again.
func (c *Client) Attach(ctx context.Context, lockID string, options Options) (context.Context, *Lease, error) {
	if err := options.check(""); err != nil {
		return ctx, nil, err
	}
	if options.storedFor() > 0 {
		return ctx, nil, &Invalid{Detail: "Attach: AtMostEvery and HoldUntilReleased apply only to a new lock; omit them"}
	}
	options = options.withDefaults(c.owner)
	var name string
	var renewed *grant
	err := c.callAnyProxy(ctx, c.first.Load(), retryTimeout, func(via *proxy) (err error) {
		if c.open.Err() == nil {
			name, renewed, err = via.attach(ctx, lockID, options)
		}
		return err
	})
	if err != nil {
		return ctx, nil, err
	}
	if renewed != nil {
		if held, lease := c.newLease(ctx, renewed, name, options); lease != nil {
			return held, lease, nil
		}
	}
	return ctx, nil, errClosed()
}

// attach looks up the name and token of a lease and renews it.
func (p *proxy) attach(ctx context.Context, lockID string, options Options) (name string, renewed *grant, err error) {
	var response checkResponse
	switch err := p.call(ctx, p.calls, lockService+"Check", checkRequest{LockID: lockID}, &response); {
	case err != nil:
		return "", nil, err
	case response.NotHeld != nil:
		return "", nil, &Lost{Detail: "it had expired or was released before Attach"}
	case response.Held == nil:
		return "", nil, p.unavailable("the Check response has no result")
	}
	name = response.Held.Name
	result, err := p.renew(ctx, p.calls, renewRequest{LockID: lockID, TTL: jsonDuration(options.TTL)})
	switch {
	case err != nil:
		return "", nil, err
	case result.lossReason != "":
		return "", nil, &Lost{Name: name, Detail: result.lossReason}
	case p.clock.now() >= result.end-options.Notice:
		return "", nil, p.unavailable("the lease had expired, or was about to, when the renewal arrived")
	}
	return name, &grant{granted: &granted{LockID: lockID, Token: response.Held.Token}, from: p, sent: result.sent, end: result.end}, nil
}
