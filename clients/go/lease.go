package redlockd

import (
	"context"
	"fmt"
	"time"
)

// Lease is a lock held by this program. It is renewed in the background until it is released or
// lost, even if the program keeps no reference to it.
type Lease struct {
	name  string
	token uint64
	slot  int
	// held is the lock's state, which the nested leases of [Options.Reentrant] share.
	held     *heldLock
	isNested bool
}

// Name returns the lock name, or the first name of a multi-name lease.
func (l *Lease) Name() string { return l.name }

// Token returns the fencing token. It is higher than that of every earlier holder, except holders
// that share the lock or use another slot. Send it with every access to the protected resource,
// which should reject lower tokens.
//
// Tokens start at 1. The result is 0 if the lease has none; see [Lease.HasToken].
func (l *Lease) Token() uint64 { return l.token }

// HasToken reports whether the lease has a fencing token. Only a lease that was acquired with
// [Options.BestEffortToken] can lack one, also after [Client.Attach].
func (l *Lease) HasToken() bool { return l.token != 0 }

// Slot returns the zero-based index of the slot that this lease holds. See [Options.Slots].
func (l *Lease) Slot() int { return l.slot }

// Format implements fmt.Formatter. For every verb, it prints only the lock name, because the other
// fields are secret or change concurrently.
func (l *Lease) Format(to fmt.State, _ rune) { fmt.Fprint(to, "lease of "+sanitize(l.name)) }

// Err returns a *Lost if the lease was lost. It returns nil while the lease is held, after a normal
// release and after [Lease.Detach].
func (l *Lease) Err() error {
	h := l.held
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checkHeld(h.client.clock.now())
	if h.lost == nil {
		return nil
	}
	return h.lost
}

// IsValid reports whether the lock is still held. Once false, it never becomes true again.
func (l *Lease) IsValid() bool { return l.ValidFor() > 0 }

// ValidFor returns the time until the lease expires unless it is renewed, or 0 if it is lost or
// released.
func (l *Lease) ValidFor() time.Duration {
	h := l.held
	h.mu.Lock()
	defer h.mu.Unlock()
	at := h.client.clock.now()
	if _, isHolder := h.holders[l]; !isHolder || !h.checkHeld(at) {
		return 0
	}
	return h.validFor(at)
}

// Release cancels the lease's context, releases the lock and waits for confirmation. A lock with
// nested leases ([Options.Reentrant]) is released together with the last of its leases.
//
// It returns a *Lost if the lease had already ended, in which case another client may have held the
// lock. It returns an *Unavailable if no proxy confirms the release within 10 s; the lock then
// expires after its TTL or hold. Later calls only wait for the result of the first.
func (l *Lease) Release() error { return l.release(context.Background(), false) }

// ReleaseContext is like [Lease.Release], but stops waiting when ctx is done. It then returns a
// *Lost if the lease is known to be lost, and otherwise ctx.Err(). The release continues in the
// background, even if ctx was already done. Do not pass the lease's own context, which the release
// cancels.
func (l *Lease) ReleaseContext(ctx context.Context) error { return l.release(ctx, false) }

// ReleaseAtOnce is like [Lease.Release], but frees the lock immediately despite
// [Options.AtMostEvery]. Use it after the work has failed.
func (l *Lease) ReleaseAtOnce() error { return l.release(context.Background(), true) }

func (l *Lease) release(ctx context.Context, hasFailed bool) error {
	h := l.held
	if !h.removeHolder(l, hasFailed) {
		return l.Err()
	}
	timeout := time.NewTimer(retryTimeout)
	defer timeout.Stop()
	select {
	case <-h.released:
		return h.outcome
	case <-ctx.Done():
		if lost := l.Err(); lost != nil {
			return lost
		}
		return ctx.Err()
	case <-timeout.C:
		return &Unavailable{Detail: "no proxy has confirmed the release yet; the lock is freed when its TTL or hold expires"}
	}
}

// Downgrade converts an exclusive lock to a shared lock, without letting a writer in between. The
// lease keeps its token. Stop writing before the call, and do not write again even if it fails,
// because the downgrade may still have taken effect.
//
// The error is a *Lost, *Unavailable, *NotAllowed or *Invalid, or ctx.Err().
func (l *Lease) Downgrade(ctx context.Context) error {
	h := l.held
	h.mu.Lock()
	err := h.checkSoleHolder(l, "Downgrade")
	if err == nil && h.isSubtree {
		err = &Invalid{Detail: "Downgrade: a Subtree lock cannot be shared; release it instead"}
	}
	if err == nil {
		h.isShared = true
	}
	first := h.last
	h.mu.Unlock()
	if err != nil {
		return err
	}
	return h.client.callAnyProxy(ctx, first, retryTimeout, func(via *proxy) error {
		result, err := via.renew(ctx, via.calls, renewRequest{LockID: *h.lockID, TTL: jsonDuration(h.ttl), Downgrade: true})
		h.client.mu.Lock()
		defer h.client.mu.Unlock()
		h.mu.Lock()
		defer h.mu.Unlock()
		if at := h.client.clock.now(); err == nil && h.checkHeld(at) {
			h.applyRenewal(via, result, at)
			h.reschedule()
		}
		if !h.checkHeld(h.client.clock.now()) {
			return h.endedError()
		}
		return err
	})
}

// Detach stops renewing the lease without releasing it, so that another process can continue it
// with [Client.Attach] before its TTL expires. It cancels the lease's context, and a later Release
// does nothing. Keep the returned lock ID secret: anyone who has it can release the lock.
//
// The error is a *Lost or an *Invalid.
func (l *Lease) Detach() (lockID string, err error) {
	h := l.held
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.checkSoleHolder(l, "Detach"); err != nil {
		return "", err
	}
	h.isEnded = true
	h.cancelContexts()
	h.reschedule()
	close(h.released)
	return *h.lockID, nil
}
