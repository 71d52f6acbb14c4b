// Package redlockdtest provides an in-memory lock service for unit tests. Its clients are ordinary
// *redlockd.Client values that open no connections.
//
//	service := redlockdtest.New(t)
//	app := NewApp(service.Client())
//	service.Hold("orders/42", "another host") // Lock now fails with *redlockd.Contended.
//
// The service supports all lock types and options, and serves waiters in arrival order. It rejects
// the requests that a proxy with default limits rejects, but checks no permissions.
package redlockdtest

import (
	"math"
	"sync"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testhook"
)

// Service is an in-memory lock service. It is safe for concurrent use.
type Service struct {
	t testing.TB

	mu            sync.Mutex
	table         table
	maxTTL        time.Duration
	isUnavailable bool
	// waiters is the wait queue of all names, in arrival order.
	waiters     []*waiter
	expiryTimer *time.Timer
	// lossSignals has one function per client, which signals the loss of a lease.
	lossSignals []func(lockID string)
}

// New returns a service in which all locks are free.
func New(t testing.TB) *Service {
	return &Service{t: t, maxTTL: defaultMaxTTL, table: table{entries: make(map[string]*entry)}}
}

// Client returns a new client of the service, which is closed when the test ends.
func (s *Service) Client() *redlockd.Client {
	client, err := redlockd.New(redlockd.Config{Servers: []string{"http://redlockdtest.invalid"}})
	if err != nil {
		s.t.Fatal(err)
	}
	lose := testhook.Connect(client, transport{s})
	s.t.Cleanup(client.Close)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lossSignals = append(s.lossSignals, lose)
	return client
}

// Hold simulates contention: it locks a name for another owner until release is called. It fails
// the test if the name is already locked.
func (s *Service) Hold(name, owner string) (release func()) {
	s.t.Helper()
	var held *entry
	var blocked *conflict
	s.update(func() {
		held, blocked, _ = s.table.acquire(request{Name: name, Owner: owner, TTL: duration(math.MaxInt64)}, nil)
	})
	if blocked != nil {
		s.t.Fatalf("redlockdtest: cannot hold %q, because %q holds it; call Lose first", name, blocked.holder.request.Owner)
	}
	return func() { s.update(func() { delete(s.table.entries, held.lockID) }) }
}

// Lose simulates a loss: it ends every lease on a name and frees the lock. The holders' contexts
// are canceled before Lose returns, and before a waiter receives the lock.
func (s *Service) Lose(name string) {
	s.update(func() {
		for _, held := range s.table.covering(name) {
			s.lose(held)
		}
	})
}

// lose signals the loss of an entry to its holder, and removes the entry.
func (s *Service) lose(held *entry) {
	for _, signal := range s.lossSignals {
		signal(held.lockID)
	}
	delete(s.table.entries, held.lockID)
}

// SetUnavailable starts or ends a simulated outage. During an outage, calls fail with
// *redlockd.Unavailable without the usual 10 s of retries, and leases are lost when they expire.
func (s *Service) SetUnavailable(isUnavailable bool) {
	s.update(func() { s.isUnavailable = isUnavailable })
}

// SetCounterUnavailable starts or ends a simulated outage of the counter server. Locks are then granted
// only with BestEffortToken, and have no fencing token. Existing leases are not affected.
func (s *Service) SetCounterUnavailable(isUnavailable bool) {
	s.update(func() { s.table.isCounterDown = isUnavailable })
}

// SetMaxTTL sets the longest TTL that the service grants, like a proxy's limits.max_ttl. The default
// is 5 minutes.
func (s *Service) SetMaxTTL(maxTTL time.Duration) {
	s.update(func() { s.maxTTL = maxTTL })
}

// IsHeld reports whether a name is locked, by a lease or for the rest of an AtMostEvery period.
func (s *Service) IsHeld(name string) (isHeld bool) {
	s.update(func() { isHeld = len(s.table.covering(name)) > 0 })
	return isHeld
}
