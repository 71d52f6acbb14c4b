package redlockd

import "context"

// Lead takes part in a leader election. It waits for the lock, runs work while holding it, and then
// waits for the lock again. Of all processes that call Lead with the same name, one runs work at a
// time. work should run until its context is canceled. If it returns earlier, another process can
// become the leader.
//
// Lead waits for the lock again after its own lease is lost, whatever work then returns. It does the
// same after work returns nil, unless [Options.NoRepeat] is set. It returns the error if work fails
// while the lease is valid, even if that is the *Lost of another lock. It also returns when ctx is
// done or the client is closed, or with a *NotAllowed or *Invalid. It ignores [Options.Wait] and
// [Options.Reentrant].
func (c *Client) Lead(ctx context.Context, name string, options Options, work func(context.Context, *Lease) error) error {
	// Re-entering an enclosing lease that is lost would fail forever.
	options.Wait, options.Reentrant = Forever, false
	for {
		var term *Lease
		err := c.Do(ctx, name, options, func(held context.Context, lease *Lease) error {
			term = lease
			return work(held, lease)
		})
		switch {
		// A loss that only the release has found may also have caused the failure.
		case err != nil && (term == nil || term.Err() == nil):
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil && options.NoRepeat:
			return nil
		}
		sleep(ctx, defaultBackoff)
	}
}

// Leader returns the owner label of the lock's holder. isLed is false if the lock is free.
func (c *Client) Leader(ctx context.Context, name string) (owner string, isLed bool, err error) {
	if err := (Options{}).check(name); err != nil {
		return "", false, err
	}
	err = c.callAnyProxy(ctx, c.first.Load(), 0, func(proxy *proxy) error {
		var response getResponse
		switch err := proxy.call(ctx, proxy.calls, lockService+"Get", getRequest{Name: name}, &response); {
		case err != nil:
			return err
		case response.Held != nil:
			owner, isLed = response.Held.Owner, true
		case response.Free == nil:
			return proxy.unavailable("the Get response has no lock state")
		}
		return nil
	})
	return owner, isLed, err
}
