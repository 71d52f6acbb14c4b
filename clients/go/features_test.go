package redlockd_test

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
	"redlockd/clients/go/redlockdtest"
)

// Tests of the public API. Each runs on a real proxy and on the test double, which keeps the two
// consistent.

type options = redlockd.Options

var background = context.Background()

// pair is two clients of one service.
type pair struct {
	*testing.T
	client, other *redlockd.Client
}

func (p pair) lock(ctx context.Context, name string, options options) (context.Context, *redlockd.Lease) {
	p.Helper()
	held, lease, err := p.client.Lock(ctx, name, options)
	p.succeeds(err)
	return held, lease
}

func (p pair) succeeds(err error) {
	p.Helper()
	if err != nil {
		p.Fatal(err)
	}
}

// expectFree checks whether the other client can acquire a lock.
func (p pair) expectFree(name string, options options, want bool) {
	p.Helper()
	_, lease, ok, err := p.other.TryLock(background, name, options)
	if err != nil || ok != want || ok != (lease != nil) {
		p.Fatalf("TryLock(%q, %+v) returned ok = %v and the error %v", name, options, ok, err)
	}
	if ok {
		p.succeeds(lease.ReleaseAtOnce())
	}
}

func expectError[E error](p pair, err error) (typed E) {
	p.Helper()
	if !errors.As(err, &typed) {
		p.Fatalf("expected %T, got %v", typed, err)
	}
	return typed
}

func TestFeatures(t *testing.T) {
	t.Parallel()
	for _, isReal := range []bool{false, true} {
		t.Run(map[bool]string{false: "double", true: "proxy"}[isReal], func(t *testing.T) {
			t.Parallel()
			connect := redlockdtest.New(t).Client
			if isReal {
				url := testcluster.Start(t, "--nodes-timeout", "2s", "--fencing-timeout", "2s").URL
				connect = func() *redlockd.Client {
					client, err := redlockd.New(redlockd.Config{Servers: []string{url}})
					if err != nil {
						t.Error(err)
					}
					t.Cleanup(client.Close)
					return client
				}
			}
			for name, test := range features {
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					test(pair{t, connect(), connect()})
				})
			}
		})
	}
}

var features = map[string]func(pair){
	"an unreferenced lease stays held": func(p pair) {
		p.lock(background, "dropped", options{TTL: 6 * time.Second})
		runtime.GC()
		time.Sleep(7 * time.Second)
		p.expectFree("dropped", options{}, false)
	},
	"close leaves a lock to its holder": func(p pair) {
		held, lease := p.lock(background, "closed", options{TTL: time.Minute})
		p.client.Close()
		if held.Err() == nil {
			p.Error("the holder was not signaled")
		}
		p.expectFree("closed", options{}, false)
		expectError[*redlockd.Lost](p, lease.Release())
		p.expectFree("closed", options{}, true)
	},
	"long hold": func(p pair) {
		daily := options{AtMostEvery: 23 * time.Hour, Reason: "nightly report"}
		p.expectFree("daily", daily, true)
		_, lease := p.lock(background, "daily", daily)
		_, err := lease.Detach()
		expectError[*redlockd.Invalid](p, err)
		expectError[*redlockd.Invalid](p, lease.Downgrade(background))
		p.succeeds(lease.Release())
		_, _, err = p.other.Lock(background, "daily", daily)
		contended := expectError[*redlockd.Contended](p, err)
		if contended.HoldLeft < 22*time.Hour || contended.Reason != daily.Reason || !strings.Contains(err.Error(), "Z: nightly report") {
			p.Errorf("%v, with a hold of %v", err, contended.HoldLeft)
		}
	},
	"an attached lease has its name, and cannot be downgraded after its release": func(p pair) {
		_, lease := p.lock(background, "passed", options{TTL: time.Minute})
		lockID, err := lease.Detach()
		p.succeeds(err)
		p.succeeds(lease.Release())
		_, attached, err := p.other.Attach(background, lockID, options{TTL: time.Minute})
		p.succeeds(err)
		if attached.Name() != "passed" {
			p.Errorf("attached the %v", attached)
		}
		p.succeeds(attached.Release())
		expectError[*redlockd.Lost](p, attached.Downgrade(background))
	},
	"nested leases": func(p pair) {
		nested := options{Reentrant: true}
		held, outer := p.lock(background, "nested", nested)
		_, inner := p.lock(held, "nested", nested)
		expectError[*redlockd.Invalid](p, inner.Downgrade(background))
		p.succeeds(inner.Release())
		p.succeeds(inner.Release())
		if inner.Token() != outer.Token() || inner.IsValid() || held.Err() != nil {
			p.Error("the nested lease has another token, or its release affected the wrong lease")
		}
		_, _, err := p.client.Lock(background, "nested", nested)
		expectError[*redlockd.Contended](p, err)
		_, _, err = p.other.Lock(held, "nested", nested)
		expectError[*redlockd.Contended](p, err)

		_, straggler := p.lock(held, "nested", nested)
		p.succeeds(outer.Release())
		p.expectFree("nested", options{}, false)
		p.succeeds(straggler.Release())
		p.expectFree("nested", options{}, true)
	},
	"a nested lease is never stronger": func(p pair) {
		held, _ := p.lock(background, "//weak", options{Shared: true, And: []string{"//also"}})
		p.lock(held, "//also", options{Shared: true, Reentrant: true})
		for _, stronger := range []options{{}, {Shared: true, And: []string{"//more"}}} {
			stronger.Reentrant = true
			_, _, err := p.client.Lock(held, "//weak", stronger)
			expectError[*redlockd.Invalid](p, err)
		}
	},
	"lead without repeating": func(p pair) {
		terms := 0
		p.succeeds(p.client.Lead(background, "once", options{NoRepeat: true}, func(context.Context, *redlockd.Lease) error {
			terms++
			return nil
		}))
		if terms != 1 {
			p.Errorf("the work ran %d times", terms)
		}
	},
}

func TestDoubleSimulatesContentionLossAndOutages(t *testing.T) {
	service := redlockdtest.New(t)
	p := pair{t, service.Client(), service.Client()}
	release := service.Hold("a", "another host")
	_, _, err := p.client.Lock(background, "a", options{})
	if expectError[*redlockd.Contended](p, err).Owner != "another host" {
		t.Error(err)
	}
	time.AfterFunc(10*time.Millisecond, release)
	held, lease := p.lock(background, "a", options{Wait: time.Minute})
	nested, _ := p.lock(held, "a", options{Reentrant: true})

	service.Lose("a")
	expectError[*redlockd.Lost](p, lease.Err())
	_, _, err = p.client.Lock(held, "a", options{Reentrant: true})
	expectError[*redlockd.Lost](p, err)
	if held.Err() == nil || nested.Err() == nil || service.IsHeld("a") {
		t.Error("the loss did not signal all holders and free the lock")
	}

	service.SetUnavailable(true)
	_, _, _, err = p.client.TryLock(background, "a", options{})
	expectError[*redlockd.Unavailable](p, err)
	service.SetUnavailable(false)
	p.expectFree("a", options{}, true)
}

func TestDoubleServesConcurrentCallers(t *testing.T) {
	t.Parallel()
	client := redlockdtest.New(t).Client()
	const callers = 64
	errs := make(chan error, callers)
	for range callers {
		go func() {
			errs <- client.Do(context.Background(), "a", options{Wait: time.Minute}, func(context.Context, *redlockd.Lease) error { return nil })
		}()
	}
	for range callers {
		if err := <-errs; err != nil {
			t.Error(err)
		}
	}
}
