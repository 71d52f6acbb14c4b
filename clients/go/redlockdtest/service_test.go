package redlockdtest

import (
	"context"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
)

type options = redlockd.Options

var background = context.Background()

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

func TestRevokedLeaseKeepsItsLockUntilItIsFreedByItsID(t *testing.T) {
	service := New(t)
	held, _, _ := service.table.acquire(request{Name: "a", TTL: duration(time.Minute)}, nil)

	revoked, _ := service.serve(background, revoke, request{Name: "a"})
	renewal, _ := service.renew(request{LockID: held.lockID, TTL: duration(time.Minute)})
	_, err := service.serve(background, revoke, request{Name: "a", IfLease: "0000000000000000", Now: true})
	if revoked["ending"] == nil || renewal["lost"] == nil || err != errOtherLease || !service.IsHeld("a") {
		t.Fatalf("the revocation %v, the renewal %v and the error %v", revoked, renewal, err)
	}

	_, err = service.serve(background, revoke, request{Name: "a", IfLease: held.leaseID, Now: true})
	if err != nil || service.IsHeld("a") {
		t.Errorf("the lock is not free: %v", err)
	}
}
