package redlockdtest

import (
	"testing"
	"testing/synctest"
	"time"

	redlockd "redlockd/clients/go"
)

func TestLeasesFollowSimulatedTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		service := New(t)
		held, lease, err := service.Client().Lock(t.Context(), "a", redlockd.Options{})
		if err != nil {
			t.Fatal(err)
		}

		_, _, ok, err := service.Client().TryLock(t.Context(), "a", redlockd.Options{Wait: 2 * time.Minute})
		if ok || err != nil || !lease.IsValid() {
			t.Fatalf("the lease did not outlast a rival's wait: %v, %v", err, lease.Err())
		}

		service.SetUnavailable(true)
		time.Sleep(10 * time.Second)
		if held.Err() == nil {
			t.Error("the lease outlasted its TTL in an outage")
		}
	})
}
