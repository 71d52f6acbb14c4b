package gocronlock

import (
	"context"
	"errors"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
	"redlockd/clients/go/redlockdtest"
)

// The tests with gocron itself are in the separate module in the integration directory.

func TestJobSeesTheLossOfItsLease(t *testing.T) {
	service := redlockdtest.New(t)
	locker := NewLocker[Lock](service.Client(), redlockd.Options{})
	lock, err := locker.Lock(context.Background(), "job")
	if err != nil {
		t.Fatal(err)
	}
	held, lease, ok := locker.Lease("job")
	if !ok || held.Err() != nil || lease.Token() == 0 {
		t.Fatal("the running job has no valid lease")
	}
	service.Lose("job")
	if held.Err() == nil {
		t.Error("the job's context was not canceled")
	}
	if err := lock.Unlock(context.Background()); !errors.As(err, new(*redlockd.Lost)) {
		t.Errorf("expected Lost, got %v", err)
	}
	if _, _, ok := locker.Lease("job"); ok {
		t.Error("the finished job still has a lease")
	}
}

func TestOutageLongerThanTheTTLAdmitsASecondRunOnlyAfterThePeriod(t *testing.T) {
	for period, isAdmitted := range map[time.Duration]bool{0: true, time.Hour: false} {
		service, options := redlockdtest.New(t), redlockd.Options{TTL: time.Second, AtMostEvery: period}
		locker := NewLocker[Lock](service.Client(), options)
		if _, err := locker.Lock(context.Background(), "job"); err != nil {
			t.Fatal(err)
		}
		held, _, _ := locker.Lease("job")
		service.SetUnavailable(true)
		testcluster.Until(t, "the loss signal", func() bool { return held.Err() != nil })
		time.Sleep(options.TTL)
		service.SetUnavailable(false)
		if _, err := NewLocker[Lock](service.Client(), options).Lock(context.Background(), "job"); (err == nil) != isAdmitted {
			t.Errorf("with a period of %v, the second lock returned %v", period, err)
		}
	}
}

func TestHoldUntilReleasedExcludesASecondRunAfterAnOutage(t *testing.T) {
	// The first limit fits in a TTL, and the second needs a long hold.
	for _, limit := range []time.Duration{time.Minute, time.Hour} {
		service := redlockdtest.New(t)
		options := redlockd.Options{TTL: 500 * time.Millisecond, AtMostEvery: 100 * time.Millisecond, AtMostFor: limit, HoldUntilReleased: true}
		lock, err := NewLocker[Lock](service.Client(), options).Lock(context.Background(), "job")
		if err != nil {
			t.Fatal(err)
		}
		service.SetUnavailable(true)
		time.Sleep(2 * options.TTL)
		service.SetUnavailable(false)
		if _, err := NewLocker[Lock](service.Client(), options).Lock(context.Background(), "job"); !errors.Is(err, redlockd.ErrContended) {
			t.Errorf("with a limit of %v, the second lock returned %v", limit, err)
		}
		// The lease of the long hold is reported as lost.
		_ = lock.Unlock(context.Background())
		if service.IsHeld("job") {
			t.Errorf("with a limit of %v, the lock outlasted the job", limit)
		}
	}
}

func TestLockerSkipsAJobWhoseEarlierRunHasLostItsLease(t *testing.T) {
	service := redlockdtest.New(t)
	locker := NewLocker[Lock](service.Client(), redlockd.Options{})
	lock, err := locker.Lock(context.Background(), "job")
	if err != nil {
		t.Fatal(err)
	}
	service.Lose("job")
	if _, err := locker.Lock(context.Background(), "job"); err != errStillRunning || service.IsHeld("job") {
		t.Errorf("expected a skipped run that leaves no lock, got %v", err)
	}
	// The test has caused the loss that Unlock reports.
	_ = lock.Unlock(context.Background())
	if _, err := locker.Lock(context.Background(), "job"); err != nil {
		t.Errorf("the next run was skipped: %v", err)
	}
}

func TestUnlockIgnoresACanceledContext(t *testing.T) {
	service := redlockdtest.New(t)
	ctx, cancel := context.WithCancel(context.Background())
	lock, err := NewLocker[Lock](service.Client(), redlockd.Options{}).Lock(ctx, "job")
	cancel()
	if err != nil || lock.Unlock(ctx) != nil || service.IsHeld("job") {
		t.Errorf("the lock was not acquired and released: %v", err)
	}
}

func TestNewLockerPanicsForAConcreteType(t *testing.T) {
	defer func() {
		if recover() == nil {
			t.Error("NewLocker accepted a concrete type")
		}
	}()
	NewLocker[*concreteLock](nil, redlockd.Options{})
}

type concreteLock struct{}

func (*concreteLock) Unlock(context.Context) error { return nil }
