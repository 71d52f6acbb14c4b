package redlockd

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// Tests of when a lease ends, on a virtual clock.

func TestCloseSignalsButDoesNotFreeALockUnderRunningWork(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		ctx, lease := mustLock(t, client, Options{Notice: 3 * time.Second})
		signaled := make(chan time.Duration, 1)
		go func() { <-ctx.Done(); signaled <- now() }()
		client.Close()
		expectEqual(t, "signal time", <-signaled, 0)
		expectEqual(t, "end of Close", now(), 3*time.Second)
		time.Sleep(time.Minute)
		expectEqual(t, "requests", len(proxy.requests("Renew"))+len(proxy.requests("Release")), 0)
		var lost *Lost
		expectEqual(t, "lost", errors.As(lease.Err(), &lost), true)
		expectEqual(t, "time left", lost.Left, defaultTTL)
	})
}

func TestHolderThatOutlastsCloseStillReleasesItsLock(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		_, lease := mustLock(t, client, Options{Notice: 3 * time.Second, AtMostEvery: time.Minute})
		client.Close()
		time.Sleep(time.Second)
		expectEqual(t, "lost", errors.As(lease.Release(), new(*Lost)), true)
		expectEqual(t, "keepFor", proxy.requests("Release")[0].duration("keepFor"), 56*time.Second)
	})
}

func TestCloseEndsOnceTheHolderHasReleased(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		ended := make(chan error)
		go func() {
			ended <- client.Lead(context.Background(), "a", Options{Notice: 3 * time.Second}, func(ctx context.Context, _ *Lease) error {
				<-ctx.Done()
				time.Sleep(1010 * time.Millisecond)
				return nil
			})
		}()
		time.Sleep(time.Second)
		client.Close()
		expectEqual(t, "end of Close", now(), 2010*time.Millisecond)
		expectEqual(t, "release time", proxy.requests("Release")[0].at, now())
		expectEqual(t, "Lead ends", errors.As(<-ended, new(*Unavailable)), true)
		expectEqual(t, "acquires", len(proxy.requests("Acquire")), 1)
	})
}

func TestCloseWaitsUpToTenSecondsForPeriodicWork(t *testing.T) {
	for timeToStop, releases := range map[time.Duration]int{3 * time.Second: 1, 30 * time.Second: 0} {
		simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
			go client.Do(context.Background(), "a", Options{AtMostEvery: time.Hour}, func(ctx context.Context, _ *Lease) error {
				<-ctx.Done()
				time.Sleep(timeToStop)
				return ctx.Err()
			})
			time.Sleep(time.Second)

			client.Close()

			expectEqual(t, "duration of Close", now()-time.Second, min(10*time.Second, timeToStop))
			expectEqual(t, "releases", len(proxy.requests("Release")), releases)
			time.Sleep(time.Minute)
			expectEqual(t, "keepFor", proxy.requests("Release")[0].duration("keepFor"), 0)
		})
	}
}

func TestCloseDoesNotWaitForItsOwnCaller(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, _, _ *mock) {
		_ = client.Do(context.Background(), "a", Options{AtMostEvery: time.Hour}, func(context.Context, *Lease) error {
			client.Close()
			return nil
		})
		expectEqual(t, "end of Close", now(), maxDefaultNotice)
	})
}

func TestAtMostForSignalsThenReleases(t *testing.T) {
	for limit, signal := range map[time.Duration]time.Duration{25 * time.Second: 23 * time.Second, 60 * time.Millisecond: 30 * time.Millisecond} {
		simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
			ctx, lease := mustLock(t, client, Options{AtMostFor: limit, Notice: 2 * time.Second})
			expectEqual(t, "validity", lease.ValidFor(), min(limit, defaultTTL))
			<-ctx.Done()
			expectEqual(t, "signal time", now(), signal)
			time.Sleep(time.Minute)
			expectEqual(t, "release time", proxy.requests("Release")[0].at, limit)
			var lost *Lost
			expectEqual(t, "lost", errors.As(lease.Release(), &lost), true)
			expectEqual(t, "time left", lost.Left, limit-signal)
		})
	}
}

func TestDetachNeitherRenewsNorReleases(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		err := client.Do(context.Background(), "a", Options{AtMostFor: time.Second}, func(ctx context.Context, lease *Lease) error {
			lockID, err := lease.Detach()
			expectEqual(t, "lock ID", lockID, secretID)
			expectEqual(t, "signaled", ctx.Err() != nil && !lease.IsValid(), true)
			return err
		})
		expectEqual(t, "error", err, nil)
		time.Sleep(time.Minute)
		client.Close()
		expectEqual(t, "requests", len(proxy.requests("Renew"))+len(proxy.requests("Release")), 0)
	})
}

func TestBrokenRenewalHookDoesNotStopRenewals(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		var calls atomic.Int32
		unblock := make(chan struct{})
		defer close(unblock)
		client.onRenewalError = func(name string, err error) {
			if name != "a" || !strings.Contains(err.Error(), "no quorum for ***") {
				t.Errorf("unexpected report for %q: %v", name, err)
			}
			if calls.Add(1) == 1 {
				panic("broken hook")
			}
			<-unblock
		}
		var failures atomic.Int32
		flaky := func(w http.ResponseWriter, r *http.Request) {
			if failures.Add(1) <= 3 {
				respondWith(503, `{"code": "unavailable", "message": "no quorum for `+secretID+`"}`)(w, r)
				return
			}
			respondOK(`{"renewed": {"validity": "10s"}}`)(w, r)
		}
		first.on("Renew", flaky)
		second.on("Renew", flaky)
		_, lease := mustLock(t, client, Options{})
		time.Sleep(time.Minute)
		expectEqual(t, "valid", lease.IsValid(), true)
		expectEqual(t, "hook calls", calls.Load(), 3)
	})
}
