// Package redlockdtest provides an in-memory lock service for unit tests. Its clients are ordinary
// *redlockd.Client values that open no connections.
//
//	service := redlockdtest.New(t)
//	app := NewApp(service.Client())
//	service.Hold("orders/42", "another host") // Lock now fails with *redlockd.Contended.
//
// The service supports all lock types and options. Unlike a proxy, it enforces no limits or
// permissions, and serves waiters in no particular order.
package redlockdtest

import (
	"math"
	"sync"
	"testing"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testhook"
)

// Service is an in-memory lock service. It is safe for concurrent use.
type Service struct {
	t testing.TB

	mu            sync.Mutex
	table         table
	isUnavailable bool
	// lossSignals has one function per client, which signals the loss of a lease.
	lossSignals []func(lockID string)
}

// New returns a service in which all locks are free.
func New(t testing.TB) *Service {
	return &Service{t: t, table: table{entries: make(map[string]*entry)}}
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
	s.mu.Lock()
	defer s.mu.Unlock()
	held, blocker := s.table.acquire(request{Name: name, Owner: owner, TTL: duration(math.MaxInt64)})
	if blocker != nil {
		s.t.Fatalf("redlockdtest: cannot hold %q, because %q holds it; call Lose first", name, blocker.owner)
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.table.entries, held.lockID)
	}
}

// Lose simulates a loss: it ends every lease on a name and frees the lock. The holders' contexts
// are canceled before Lose returns.
func (s *Service) Lose(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, held := range s.table.holders(name) {
		for _, lose := range s.lossSignals {
			lose(held.lockID)
		}
		delete(s.table.entries, held.lockID)
	}
}

// SetUnavailable starts or ends a simulated outage. During an outage, calls fail with
// *redlockd.Unavailable without the usual 10 s of retries, and leases are lost when they expire.
func (s *Service) SetUnavailable(isUnavailable bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isUnavailable = isUnavailable
}

// IsHeld reports whether a name is locked, by a lease or for the rest of an AtMostEvery period.
func (s *Service) IsHeld(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.table.holders(name)) > 0
}
