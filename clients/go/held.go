package redlockd

import (
	"context"
	"strings"
	"sync"
	"time"
)

// heldLock is the state of one grant. It has one Lease, plus one for each re-entry.
type heldLock struct {
	client *Client
	name   string
	token  uint64
	slot   int
	// lockID is secret. It is a pointer so that fmt does not print it with the struct.
	lockID      *string
	ttl, notice time.Duration
	// maxHoldEnd is the end of AtMostFor, and maxHoldSignal is the time of its loss signal.
	maxHoldSignal, maxHoldEnd time.Duration
	// storedUntil is the time until which the nodes keep the lock without a renewal, or 0 if they
	// store only the lease.
	storedUntil time.Duration
	slots       int
	isSubtree   bool
	// calls is the context for renewals.
	calls       context.Context
	cancelCalls context.CancelFunc
	// released is closed once outcome is set.
	released chan struct{}
	outcome  error

	// The client's mutex guards the lease's entries in the client's queues, and batchSize.
	tickEntry, joinEntry queueEntry
	// batchSize is the number of bytes that the lease adds to a batch, or 0 until its first batch.
	batchSize int

	mu sync.Mutex
	// holders maps each lease that has not been released to the function that cancels its context.
	holders  map[*Lease]context.CancelCauseFunc
	isShared bool
	// minHoldUntil is the end of the AtMostEvery period, or 0 if there is none or the work failed.
	minHoldUntil time.Duration
	// end is the expiry time, and due is the time of the next renewal.
	end, due time.Duration
	// regularDue is the time of the regular renewal. Unlike due, it stays the same during retries.
	regularDue time.Duration
	// releaseAt is maxHoldEnd once its loss signal was sent. The client then releases the lock itself.
	releaseAt time.Duration
	// last is the proxy that granted or last renewed the lease. next gets the next renewal.
	last, next *proxy
	// awaited is the proxy of the latest renewal attempt, or nil once it has responded or failed.
	awaited *proxy
	// attempts is the number of renewal attempts since the grant or the last successful renewal.
	attempts int
	// sentRenewals is the number of single renewals that have a connection, but no result yet.
	sentRenewals int
	errs         proxyErrors
	lost         *Lost
	// isEnded is set once the release has started or the lease is detached.
	isEnded bool
}

// newLease creates the lease for a grant, with the holder's context, and starts renewing it. It
// returns no lease if the client is closed.
func (c *Client) newLease(ctx context.Context, grant *grant, name string, options Options) (context.Context, *Lease) {
	h := &heldLock{
		client: c, name: name, token: grant.Token, slot: grant.Slot, lockID: &grant.LockID,
		ttl: options.TTL, notice: options.Notice, maxHoldSignal: never, maxHoldEnd: never,
		slots: options.Slots, isSubtree: options.Subtree, isShared: options.Shared,
		released: make(chan struct{}), holders: make(map[*Lease]context.CancelCauseFunc, 1),
		end: grant.end, regularDue: never, releaseAt: never,
	}
	at := c.clock.now()
	h.calls, h.cancelCalls = context.WithCancel(c.calls)
	if options.AtMostEvery > 0 {
		h.minHoldUntil = saturatingAdd(at, options.AtMostEvery)
	}
	if period := options.storedFor(); period > 0 {
		h.storedUntil = saturatingAdd(at, period)
	}
	if options.AtMostFor > 0 {
		h.maxHoldEnd = saturatingAdd(grant.start(grant.sent, at), options.AtMostFor)
		h.maxHoldSignal = h.maxHoldEnd - min(options.AtMostFor/2, options.Notice)
	}
	h.planRenewal(grant.from, at)
	ctx, lease := h.addHolder(ctx, name)
	if !c.startRenewing(h) {
		h.cancelContexts()
		return ctx, nil
	}
	return ctx, lease
}

// removeHolder ends one lease, and starts the release if it was the last. It reports whether the
// lock has ended, so that h.released will be closed.
func (h *heldLock) removeHolder(lease *Lease, hasFailed bool) (isEnded bool) {
	c := h.client
	c.mu.Lock()
	defer c.mu.Unlock()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checkHeld(h.client.clock.now())
	if cancel, isHolder := h.holders[lease]; isHolder {
		cancel(nil)
		delete(h.holders, lease)
		if hasFailed && !lease.isNested {
			h.minHoldUntil = 0
		}
	}
	if len(h.holders) == 0 && !h.isEnded {
		h.startRelease(false)
	}
	h.reschedule()
	return h.isEnded
}

// finishRelease stores the outcome of the release and wakes the callers that wait for it. isLate is
// set if the holder outlasted its notice, which is a loss whatever the outcome.
func (h *heldLock) finishRelease(outcome error, isLate bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if outcome == errNotHeld || isLate {
		if h.lost == nil {
			h.lost = &Lost{Name: h.name, Detail: errNotHeld.Error()}
		}
		outcome = h.lost
	}
	h.outcome = outcome
	close(h.released)
}

// The methods below require h.mu to be held.

// addHolder returns a new lease of this lock and its context.
func (h *heldLock) addHolder(ctx context.Context, name string) (context.Context, *Lease) {
	lease := &Lease{name: name, token: h.token, slot: h.slot, held: h}
	ctx, h.holders[lease] = context.WithCancelCause(ctx)
	return ctx, lease
}

// startRelease releases the lock in the background. isForced is set if the holder has not asked for
// the release. It also requires the client's mutex to be held.
func (h *heldLock) startRelease(isForced bool) {
	h.isEnded = true
	h.cancelHolders()
	h.cancelRenewalsUnlessSent()
	c, first := h.client, h.last
	lease := endedLease{
		name: h.name, lockID: *h.lockID, end: h.end, storedUntil: h.storedUntil, minHoldUntil: h.minHoldUntil,
		// Decide this now, because the lease can expire before the goroutine runs.
		wasValid: h.lost == nil || h.client.clock.now() < h.end,
	}
	if !c.isStopped {
		c.run(func() {
			h.finishRelease(c.release(c.calls, first, lease), isForced)
		})
		return
	}
	// The work has outlasted Close, which no longer waits for releases or closes their connections.
	go func() {
		outcome := c.release(context.Background(), first, lease)
		c.closeIdle()
		h.finishRelease(outcome, true)
	}()
}

// lostAt returns the time at which the lease is declared lost unless it is renewed.
func (h *heldLock) lostAt() time.Duration { return h.end - h.notice }

// validFor returns the time until the lock expires or the client releases it.
func (h *heldLock) validFor(at time.Duration) time.Duration {
	return max(0, min(h.end, h.maxHoldEnd)-at)
}

// checkHeld reports whether the lock is held. It marks the lease as lost once that is due.
func (h *heldLock) checkHeld(at time.Duration) bool {
	switch {
	case h.lost != nil || h.isEnded:
	case at >= h.maxHoldSignal:
		h.releaseAt = h.maxHoldEnd
		h.markLost("it reached its maximum hold time (AtMostFor)")
	case at >= h.lostAt():
		h.markLost(strings.TrimSuffix("no proxy renewed it in time: "+h.errs.String(), ": "))
	default:
		return true
	}
	return false
}

// checkSoleHolder returns an error unless a lease may downgrade or detach the lock.
func (h *heldLock) checkSoleHolder(lease *Lease, method string) error {
	_, isHolder := h.holders[lease]
	switch {
	case !h.checkHeld(h.client.clock.now()) || !isHolder:
		return h.endedError()
	case len(h.holders) > 1:
		return &Invalid{Detail: method + ": other Reentrant leases rely on this lock; release them first"}
	case h.storedUntil > 0:
		return &Invalid{Detail: method + ": the lock was acquired with AtMostEvery or HoldUntilReleased; omit that option"}
	}
	return nil
}

// endedError returns the error for an operation on a lease that has ended.
func (h *heldLock) endedError() error {
	if h.lost != nil {
		return h.lost
	}
	return &Lost{Name: h.name, Detail: "it was already released or detached"}
}

// markLost permanently marks the lease as lost and signals its holders.
func (h *heldLock) markLost(reason string) {
	h.lost = &Lost{Name: h.name, Detail: reason, Left: h.validFor(h.client.clock.now())}
	h.cancelContexts()
}

// cancelContexts cancels the renewals in flight and the contexts of all holders.
func (h *heldLock) cancelContexts() {
	h.cancelCalls()
	h.cancelHolders()
}

// cancelRenewalsUnlessSent cancels the renewals of a lease that has ended, unless one has been sent.
// Canceling that one would cost its connection, and the proxy would see a failed call.
func (h *heldLock) cancelRenewalsUnlessSent() {
	if h.isEnded && h.sentRenewals == 0 {
		h.cancelCalls()
	}
}

func (h *heldLock) cancelHolders() {
	var cause error
	if h.lost != nil {
		cause = lossCause{h.lost}
	}
	for _, cancel := range h.holders {
		cancel(cause)
	}
}
