package gocronlock

import (
	"context"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
	"redlockd/clients/go/redlockdtest"
)

func TestClosedClientSignalsTheLeadersJobsAndKeepsItsLock(t *testing.T) {
	service := redlockdtest.New(t)
	client := service.Client()
	elector := NewElector(client, "schedulers", redlockd.Options{TTL: 5 * time.Minute})
	testcluster.Until(t, "the election", func() bool { return elector.IsLeader(context.Background()) == nil })
	held, lease, ok := elector.Lease()
	if !ok || held.Err() != nil || lease.Token() == 0 {
		t.Fatal("the leader has no valid lease")
	}
	client.Close()
	if _, _, ok := elector.Lease(); ok || held.Err() == nil {
		t.Error("the leader's jobs were not signaled")
	}
	if !service.IsHeld("schedulers") {
		t.Error("the lock was freed while jobs could be running")
	}
	elector.Close()
	if service.IsHeld("schedulers") {
		t.Error("closing the elector did not free the lock")
	}
}
