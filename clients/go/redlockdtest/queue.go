package redlockdtest

import (
	"context"
	"sort"
	"time"
)

// waiter is an Acquire request in the wait queue.
type waiter struct {
	request request
	// since is the arrival time of the caller's first request.
	since time.Time
	// done is closed when the request is granted or an outage starts.
	done chan struct{}
	// The service's mutex guards the result of the latest attempt.
	granted *entry
	blocked *conflict
}

// reservations has the keys that earlier waiters keep from later requests. A value is true if they
// need only shared access.
type reservations map[string]bool

func (r reservations) blocks(wanted key) bool {
	isShared, isReserved := r[wanted.name]
	return isReserved && !(isShared && wanted.isShared)
}

func (r reservations) add(keys []key) {
	for _, k := range keys {
		if isShared, isReserved := r[k.name]; isShared || !isReserved {
			r[k.name] = k.isShared
		}
	}
}

// wait queues a request until it is granted, its wait ends, ctx is done or an outage starts. It
// requires s.mu to be held, and unlocks it meanwhile.
func (s *Service) wait(ctx context.Context, r request) *waiter {
	w := &waiter{request: r, since: time.Now().Add(-time.Duration(r.Waited)), done: make(chan struct{})}
	s.waiters = append(s.waiters, w)
	sort.SliceStable(s.waiters, func(i, j int) bool { return s.waiters[i].since.Before(s.waiters[j].since) })
	s.advance()
	if w.granted == nil && r.Wait > 0 {
		timeout := time.NewTimer(time.Duration(r.Wait))
		defer timeout.Stop()
		s.mu.Unlock()
		select {
		case <-w.done:
		case <-timeout.C:
		case <-ctx.Done():
		}
		s.mu.Lock()
	}
	for i, queued := range s.waiters {
		if queued == w {
			s.waiters = append(s.waiters[:i], s.waiters[i+1:]...)
			break
		}
	}
	return w
}

// advance removes expired entries and grants waiting requests in arrival order. It requires s.mu to
// be held.
func (s *Service) advance() {
	s.table.removeExpired()
	reserved := make(reservations)
	var remaining []*waiter
	for _, w := range s.waiters {
		var waitsFor []key
		if !s.isUnavailable {
			w.granted, w.blocked, waitsFor = s.table.acquire(w.request, reserved)
		}
		if s.isUnavailable || w.granted != nil {
			close(w.done)
			continue
		}
		reserved.add(waitsFor)
		remaining = append(remaining, w)
	}
	s.waiters = remaining
	s.planAdvance()
}

// planAdvance schedules the next advance for the time at which a lease that blocks a waiter expires.
func (s *Service) planAdvance() {
	if s.expiryTimer != nil {
		s.expiryTimer.Stop()
	}
	var next time.Time
	for _, w := range s.waiters {
		if holder := w.blocked.holder; holder != nil && (next.IsZero() || holder.expiry.Before(next)) {
			next = holder.expiry
		}
	}
	if !next.IsZero() {
		s.expiryTimer = time.AfterFunc(time.Until(next), func() { s.update(func() {}) })
	}
}

// update runs change on the current state with s.mu held, and then serves the waiters.
func (s *Service) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	defer s.advance()
	change()
}
