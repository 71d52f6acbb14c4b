package redlockd

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// Lease is a lock that this program holds. It is renewed in the background until it is released or lost.
type Lease struct {
	client *Client
	name   string
	token  uint64
	slot   int
	// lockID is a secret. Behind a pointer it is not printed with the lease.
	lockID *string
	// kept is until when nobody else shall have the lock, also if it is released.
	ttl, notice, kept time.Duration
	// calls is for renewals. It ends with cancel, as does the context of the holder.
	calls  context.Context
	cancel func()

	mu sync.Mutex
	// end is when it ends, and due when it is to be renewed.
	end, due time.Duration
	// at is the proxy that granted or renewed it last, and next the one to ask for the next renewal.
	at, next *proxy
	troubles troubles
	lost     *Lost
	// released is closed when it is known what became of a release: outcome.
	released chan struct{}
	outcome  error
}

// hold begins to look after a lease.
func (c *Client) hold(ctx context.Context, grant *grant, name string, options Options) (context.Context, *Lease) {
	ctx, end := context.WithCancel(ctx)
	calls, hang := context.WithCancel(c.calls)
	lease := &Lease{
		client: c, name: name, token: grant.Token, slot: grant.Slot, lockID: &grant.LockID,
		ttl: options.TTL, notice: options.Notice,
		calls: calls, cancel: func() { end(); hang() },
		end: grant.end,
	}
	if options.AtMostEvery > 0 {
		lease.kept = after(grant.sent, options.AtMostEvery)
	}
	lease.renewed(grant.from)
	c.keep(lease)
	return ctx, lease
}

// Name is what is locked: the first name, if there are several.
func (l *Lease) Name() string { return l.name }

// Token is the fencing token, above that of every earlier lease, except for those that share the lock or have another slot. Give it to what
// is protected with every write, and have lower ones refused there.
func (l *Lease) Token() uint64 { return l.token }

// Slot is which of the [Options.Slots] it is, from 0.
func (l *Lease) Slot() int { return l.slot }

// Format names the lock, whatever it is printed with: what else there is changes all the time, or is a secret.
func (l *Lease) Format(to fmt.State, _ rune) { fmt.Fprint(to, "lease of "+visible(l.name)) }

// Err is a *Lost once the lease is lost, and nil before that and after an orderly release.
func (l *Lease) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.look(now())
	if l.lost == nil {
		return nil
	}
	return l.lost
}

// IsValid says whether the lock is held. Once it is not, it never is again.
func (l *Lease) IsValid() bool { return l.ValidFor() > 0 }

// ValidFor is how long the lease lasts unless it is renewed; 0 once it is lost or released.
func (l *Lease) ValidFor() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.look(now()) {
		return 0
	}
	return l.end - now()
}

// Release gives the lock back, and says when it is free: nil, or a *Lost if it had ended before, so that somebody else may have had it
// meanwhile, or an *Unavailable if that could not be found out in 10 s; then it ends with its TTL. The context of the lease ends first.
// Another release does nothing but wait for the first one.
func (l *Lease) Release() error { return l.giveBack(l.kept) }

// ReleaseAtOnce is for work that has failed: others get the lock also where [Options.AtMostEvery] would keep them out still.
func (l *Lease) ReleaseAtOnce() error { return l.giveBack(0) }

func (l *Lease) giveBack(kept time.Duration) error {
	l.mu.Lock()
	isFirst := l.released == nil
	if isFirst {
		l.look(now())
		l.released = make(chan struct{})
		l.cancel()
	}
	l.mu.Unlock()
	if isFirst && !l.client.spawn(func() { l.settle(l.client.release(l.at, *l.lockID, l.end, kept)) }) {
		l.settle(errClosed())
	}
	late := time.NewTimer(grace)
	defer late.Stop()
	select {
	case <-l.released:
		return l.outcome
	case <-late.C:
		return &Unavailable{Detail: "no proxy has said in time what became of the lease"}
	}
}

// lose ends the lease, unless it has ended.
func (l *Lease) lose(why string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.look(now()) {
		l.giveUp(why)
	}
}

// settle ends a release.
func (l *Lease) settle(outcome error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if outcome == errNotHeld {
		if l.lost == nil {
			l.lost = &Lost{Name: l.name, Detail: outcome.Error()}
		}
		outcome = l.lost
	}
	l.outcome = outcome
	close(l.released)
}
