package redlockd

import (
	"context"
	"crypto/rand"
	"fmt"
	"time"
)

const (
	// grace is for how long after its wait a request is repeated that no proxy could answer.
	grace = 10 * time.Second
	// longestWait is what a proxy takes. Longer ones are asked for again.
	longestWait = time.Hour
)

// grant is a lease that a proxy has just given.
type grant struct {
	*granted
	from *proxy
	// sent is when it was asked for, end when it ends unless it is renewed.
	sent, end time.Duration
}

// acquire takes a lock at whichever proxy, and repeats the request for as long as that may help.
func (c *Client) acquire(ctx context.Context, name string, options Options) (*grant, error) {
	request := acquireRequest{
		// A copy: a request that was given up may be on its way still when its caller changes the names.
		Name: name, MoreNames: append([]string(nil), options.And...), Subtree: options.Subtree, Mode: options.mode(), Slots: options.Slots,
		TTL: span(options.firstTTL()), Owner: options.Owner, Reason: options.Reason, RequestID: make([]byte, 16),
	}
	if _, err := rand.Read(request.RequestID); err != nil {
		return nil, fmt.Errorf("redlockd: no random number can be had: %w", err)
	}
	began := now()
	waitEnds, ends := after(began, options.Wait), after(began, after(options.Wait, grace))
	var troubles troubles
	var last error
	for {
		request.Attempt++
		request.Wait = span(wholeMillis(atMost(longestWait, atLeast(0, waitEnds-now()))))
		proxy := c.first.Load()
		grant, err := c.ask(ctx, proxy, request, atMost(patience, ends-now()))
		if err == nil {
			if err = c.useOf(ctx, grant, options.Notice); err == nil {
				return grant, nil
			}
		}
		var rest time.Duration
		switch failed := err.(type) {
		case *Contended:
			if failed.Name == "" {
				failed.Name = name
			}
			if now() >= waitEnds {
				return nil, failed
			}
			rest = atMost(waitEnds-now(), restFor(failed.RetryAfter))
		case *Unavailable:
			c.first.CompareAndSwap(proxy, proxy.next)
			rest = troubles.add(proxy, failed)
			if c.open.Err() != nil {
				return nil, errClosed()
			}
			if now()+rest >= ends {
				return nil, troubles.all()
			}
		default:
			if last != nil && ctx.Err() != nil {
				err = fmt.Errorf("redlockd: %w; before that: %v", err, last)
			}
			return nil, err
		}
		last = err
		pause(ctx, rest)
	}
}

// wholeMillis rounds up, or a wait would end a moment before it is over.
func wholeMillis(d time.Duration) time.Duration {
	return (d + time.Millisecond - 1).Truncate(time.Millisecond)
}

// useOf says why a grant is of no use, and gives it back then.
func (c *Client) useOf(ctx context.Context, grant *grant, notice time.Duration) error {
	err := ctx.Err()
	if err == nil && now() >= grant.end-notice {
		err = grant.from.unavailable("it granted a lease that was over when its answer came")
	}
	if err != nil {
		c.spawn(func() { _ = c.release(grant.from, grant.LockID, grant.end, 0) })
	}
	return err
}

// ask sends a request for a lock to a proxy, and waits for the answer for as long as somebody wants it and the proxy is there. A lease that
// is granted all the same is given back.
func (c *Client) ask(ctx context.Context, proxy *proxy, request acquireRequest, patience time.Duration) (*grant, error) {
	type answer struct {
		grant *grant
		err   error
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	var line line
	sending := line.open(c.calls)
	answers, silence, gone := make(chan answer), make(chan error, 1), make(chan struct{})
	defer close(gone)
	isOpen := c.spawn(func() {
		defer line.end()
		grant, err := proxy.acquire(sending, request)
		select {
		case answers <- answer{grant, err}:
		case <-gone:
			if grant != nil {
				_ = c.release(proxy, grant.LockID, grant.end, 0)
			}
		}
	})
	if !isOpen {
		line.end()
		return nil, errClosed()
	}
	if request.Wait > 0 {
		c.spawn(func() { silence <- proxy.listen(c.calls, gone) })
	}
	late := time.NewTimer(time.Duration(request.Wait) + patience)
	defer late.Stop()
	var err error
	select {
	case answer := <-answers:
		return answer.grant, answer.err
	case err = <-silence:
	case <-late.C:
		err = proxy.silent(context.DeadlineExceeded)
	case <-ctx.Done():
		err = ctx.Err()
	case <-c.open.Done():
		err = errClosed()
	}
	line.hangUp()
	return nil, err
}

// acquire sends one request for a lock.
func (p *proxy) acquire(ctx context.Context, request acquireRequest) (*grant, error) {
	connections := p.calls
	if request.Wait > 0 {
		connections = p.waits
	}
	var answer acquireResponse
	sent := now()
	if err := p.send(ctx, connections, lockService+"Acquire", request, &answer); err != nil {
		return nil, err
	}
	switch granted, contended := answer.Granted, answer.Contended; {
	case granted != nil && granted.LockID != "" && granted.Token > 0:
		return &grant{granted: granted, from: p, sent: sent, end: granted.end(sent)}, nil
	case contended != nil:
		return nil, &Contended{Name: contended.Name, Owner: contended.Owner, RetryAfter: time.Duration(contended.RetryAfter)}
	}
	return nil, p.unavailable("its answer says neither who has the lock nor that we have it")
}
