package redlockdtest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
)

type options = redlockd.Options

var background = context.Background()

// enqueue starts a waiting request and returns once it is queued. granted receives its lease.
func enqueue(t *testing.T, service *Service, name string, options options, granted chan<- *redlockd.Lease) {
	queued := func() (count int) {
		service.update(func() { count = len(service.waiters) })
		return count
	}
	client, before := service.Client(), queued()
	options.Wait = redlockd.Forever
	go func() {
		_, lease, _ := client.Lock(background, name, options)
		granted <- lease
	}()
	testcluster.Until(t, "the request to be queued", func() bool { return queued() > before })
}

func TestWaitersAreServedInArrivalOrder(t *testing.T) {
	service := New(t)
	release := service.Hold("a", "first")
	granted := make(chan *redlockd.Lease, 5)
	for i := 0; i < cap(granted); i++ {
		enqueue(t, service, "a", options{Owner: fmt.Sprint(i), Shared: i%2 == 0}, granted)
	}
	release()
	for i := 0; i < cap(granted); i++ {
		lease := <-granted
		owner, _, err := service.Client().Leader(background, "a")
		if owner != fmt.Sprint(i) || err != nil || lease.Release() != nil {
			t.Fatalf("waiter %q had turn %d: %v", owner, i, err)
		}
	}
}

func TestWaiterKeepsLaterRequestsOut(t *testing.T) {
	for _, test := range []struct {
		held, wanted, later string
		others, waiter      options
	}{
		{"a", "a", "a", options{Shared: true}, options{}},
		{"//a/b", "//a", "//a/c", options{}, options{Subtree: true}},
	} {
		service := New(t)
		client, granted := service.Client(), make(chan *redlockd.Lease, 1)
		_, first, err := client.Lock(background, test.held, test.others)
		if err != nil {
			t.Fatal(err)
		}
		enqueue(t, service, test.wanted, test.waiter, granted)
		if _, _, err := client.Lock(background, test.later, test.others); !errors.Is(err, redlockd.ErrContended) {
			t.Errorf("a request for %s passed the waiter: %v", test.later, err)
		}
		if first.Release() != nil || (<-granted).Release() != nil {
			t.Error("the waiter did not receive the lock")
		}
	}
}

func TestWaiterReceivesADetachedLeaseThatExpires(t *testing.T) {
	client := New(t).Client()
	_, lease, err := client.Lock(background, "a", options{TTL: time.Second})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := lease.Detach(); err != nil {
		t.Fatal(err)
	}
	_, lease, err = client.Lock(background, "a", options{Wait: 15 * time.Second})
	if err != nil || lease.Release() != nil {
		t.Error(err)
	}
}

func TestMaxTTLCanBeRaised(t *testing.T) {
	service := New(t)
	service.SetMaxTTL(time.Hour)
	_, lease, err := service.Client().Lock(background, "a", options{TTL: time.Hour})
	if err != nil || lease.ValidFor() <= defaultMaxTTL || lease.Release() != nil {
		t.Error(err)
	}
}

func TestBatchHasOneResultPerLease(t *testing.T) {
	service := New(t)
	held, _, _ := service.table.acquire(request{Name: "a", TTL: duration(time.Minute)}, nil)
	ttl := duration(defaultMaxTTL)
	batch := request{Renewals: []request{{LockID: "unknown", TTL: ttl}, {LockID: held.lockID, TTL: ttl}}}
	response, err := service.serve(background, renewBatch, batch)
	results, _ := response["results"].([]object)
	if err != nil || len(results) != 2 || results[0]["lost"] == nil || results[1]["renewed"] == nil {
		t.Errorf("the error %v with the results %v", err, results)
	}
	if left := time.Until(held.expiry); left <= time.Minute {
		t.Errorf("the lease expires in %v", left)
	}
}
