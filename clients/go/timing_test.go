package redlockd

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"
)

// The timing rules of docs/design/protocol/clients.md, checked on a virtual clock.

var noQuorum = respondWith(503, `{"code": "unavailable", "message": "no quorum"}`)

func expectEqual[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func delayed(delay time.Duration, handler http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(delay)
		handler(w, r)
	}
}

func TestTimingValidityCountsFromBeforeTheRequest(t *testing.T) {
	for servedFor, want := range map[string]string{"0s": "19.8s", "0.1s": "19.9s", "3600s": "20s"} {
		simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
			proxy.on("Acquire", delayed(200*time.Millisecond, grants("20s", servedFor)))
			_, lease := mustLock(t, client, Options{})
			expectEqual(t, "validity", lease.ValidFor().String(), want)
		})
	}
}

func TestTimingRenewalsStartEveryThirdOfTheTTL(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		mustLock(t, client, Options{TTL: 9 * time.Second})
		time.Sleep(10 * time.Second)
		expectEqual(t, "renewals", len(proxy.requests("Renew")), 3)
		for i, call := range proxy.requests("Renew") {
			expectEqual(t, "renewal time", call.at, time.Duration(i+1)*3*time.Second)
		}
	})
}

func TestTimingReleaseLetsARenewalInFlightFinish(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		renewalErr := make(chan error, 1)
		proxy.on("Renew", func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(time.Second)
			renewalErr <- r.Context().Err()
			respondOK(`{"lost": {}}`)(w, r)
		})
		_, lease := mustLock(t, client, Options{TTL: 9 * time.Second})
		time.Sleep(3500 * time.Millisecond)

		expectEqual(t, "release error", lease.Release(), nil)
		expectEqual(t, "release time", now(), 3500*time.Millisecond)
		client.Close()

		expectEqual(t, "cancellation of the renewal", <-renewalErr, nil)
		expectEqual(t, "loss", lease.Err(), nil)
		expectEqual(t, "the renewals' context", lease.held.calls.Err(), context.Canceled)
	})
}

func TestTimingReleaseCancelsARenewalThatHasNoConnection(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		pool := client.first.Load().renewals
		dial := pool.DialContext
		pool.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			time.Sleep(time.Second)
			return dial(ctx, network, address)
		}
		_, lease := mustLock(t, client, Options{TTL: 9 * time.Second})
		time.Sleep(3500 * time.Millisecond)

		expectEqual(t, "release error", lease.Release(), nil)
		time.Sleep(5 * time.Second)

		expectEqual(t, "renewals", len(proxy.requests("Renew")), 0)
	})
}

func TestTimingFailedRenewalIsRetriedAtEveryProxy(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Renew", noQuorum)
		second.on("Renew", hangs)
		_, lease := mustLock(t, client, Options{TTL: 9 * time.Second})
		time.Sleep(4 * time.Second)
		expectEqual(t, "renewals at the second proxy", len(second.requests("Renew")), 1)
		expectEqual(t, "time of the retry", second.requests("Renew")[0].at, first.requests("Renew")[0].at)
		expectEqual(t, "validity", lease.ValidFor(), 5*time.Second)
		first.on("Renew", nil)
		time.Sleep(6 * time.Second)
		expectEqual(t, "valid", lease.IsValid(), true)
	})
}

func TestTimingBacklogOfOtherCallsDoesNotDelayARenewal(t *testing.T) {
	for leases, method := range map[int]string{1: "Renew", 2: "RenewBatch"} {
		simulate(t, func(t *testing.T, client *Client, first, _ *mock) {
			for range leases {
				mustLock(t, client, Options{TTL: 3 * time.Second})
			}
			first.on("Get", hangs)
			for i := 0; i <= maxAllCallConns; i++ {
				go func() { _, _, _ = client.Leader(context.Background(), "b") }()
			}
			time.Sleep(1500 * time.Millisecond)
			expectEqual(t, "renewals", len(first.requests(method)), 1)
			expectEqual(t, "renewal time", first.requests(method)[0].at, time.Second)
			time.Sleep(callTimeout)
		})
	}
}

func TestTimingRevocationIsImmediateAndFinal(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Renew", respondOK(`{"lost": {"validity": "0.7s", "revoked": true}}`))
		ctx, lease := mustLock(t, client, Options{TTL: 3 * time.Second})
		select {
		case <-ctx.Done():
		case <-time.After(time.Minute):
		}
		expectEqual(t, "signal time", now(), time.Second)
		var lost *Lost
		expectEqual(t, "lost", errors.As(lease.Err(), &lost), true)
		expectEqual(t, "time left", lost.Left, 700*time.Millisecond)
		expectEqual(t, "names the operator", strings.Contains(lost.Detail, "operator"), true)
		proxy.on("Renew", nil)
		time.Sleep(3 * time.Second)
		expectEqual(t, "valid", lease.IsValid(), false)
		expectEqual(t, "renewals", len(proxy.requests("Renew")), 1)
	})
}

func TestTimingLossIsSignalledBeforeExpiryAndIsFinal(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Renew", delayed(1500*time.Millisecond, respondOK(`{"renewed": {"validity": "60s"}}`)))
		second.on("Renew", hangs)
		ctx, lease := mustLock(t, client, Options{TTL: 4 * time.Second, Notice: 2 * time.Second})
		select {
		case <-ctx.Done():
		case <-time.After(time.Minute):
		}
		expectEqual(t, "signal time", now(), 2*time.Second)
		time.Sleep(time.Second)
		expectEqual(t, "validity", lease.ValidFor(), 0)
		var lost *Lost
		expectEqual(t, "lost", errors.As(lease.Err(), &lost), true)
		expectEqual(t, "time left", lost.Left, 2*time.Second)
	})
}

func TestTimingAcquireIsRetriedUntilTenSecondsAfterItsWait(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Acquire", noQuorum)
		second.on("Acquire", noQuorum)
		_, _, err := client.Lock(context.Background(), "a", Options{Wait: 5 * time.Second})
		// The client skips the last backoff, which is random and at most one second.
		if !errors.As(err, new(*Unavailable)) || now() < 14*time.Second || now() > 15*time.Second {
			t.Errorf("%v after %v", err, now())
		}
	})
}

func TestTimingContentionIsReportedWhenTheWaitEnds(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Acquire", respondOK(`{"contended": {"owner": "b\u001b[2J", "retryAfter": "5s"}}`))
		_, _, err := client.Lock(context.Background(), "a", Options{Wait: time.Second})
		var contended *Contended
		expectEqual(t, "contended", errors.As(err, &contended), true)
		expectEqual(t, "elapsed", now(), time.Second)
		expectEqual(t, "retry hint", contended.RetryAfter, 5*time.Second)
		expectEqual(t, "raw escape character", strings.Contains(err.Error(), "\x1b"), false)
	})
}

func TestTimingAcquireLeavesAHungProxy(t *testing.T) {
	for wait, want := range map[time.Duration]string{0: "2s", time.Minute: "3.5s"} {
		simulate(t, func(t *testing.T, client *Client, hung, _ *mock) {
			hung.on("Acquire", hangs)
			hung.on("Check", hangs)
			mustLock(t, client, Options{Wait: wait})
			expectEqual(t, "elapsed", now().String(), want)
		})
	}
}

func TestTimingReleaseRequestsTheRemainderOfAtMostEvery(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		_, lease := mustLock(t, client, Options{AtMostEvery: time.Minute})
		time.Sleep(time.Second)
		expectEqual(t, "release error", lease.Release(), nil)
		expectEqual(t, "keepFor", proxy.requests("Release")[0].duration("keepFor"), 59*time.Second)
	})
}

func TestTimingReleaseContinuesAfterItsContextHasEnded(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, hung, other *mock) {
		hung.on("Release", hangs)
		_, lease := mustLock(t, client, Options{})
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		expectEqual(t, "error", lease.ReleaseContext(ctx), context.DeadlineExceeded)
		expectEqual(t, "elapsed", now(), time.Second)
		time.Sleep(callTimeout)
		expectEqual(t, "releases at the other proxy", len(other.requests("Release")), 1)
		expectEqual(t, "outcome", lease.ReleaseContext(context.Background()), nil)
	})
}

func TestTimingAtMostEveryCountsFromTheArrivalOfTheGrant(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.onAcquire(afterTrial(delayed(5*time.Second, grants("60s", "4s"))))
		_, lease := mustLock(t, client, Options{AtMostEvery: time.Minute, Wait: 10 * time.Second})
		expectEqual(t, "release error", lease.Release(), nil)
		expectEqual(t, "keepFor", proxy.requests("Release")[0].duration("keepFor"), time.Minute)
	})
}

func TestTimingExpiryDuringTheReleaseIsNotALoss(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Release", delayed(time.Second, respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`)))
		_, lease := mustLock(t, client, Options{TTL: time.Second})
		expectEqual(t, "release error", lease.Release(), nil)
	})
}

func TestTimingExpiryBeforeTheReleaseIsSentIsNotALoss(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
		_, lease := mustLock(t, client, Options{})
		// Virtual time cannot pass while a goroutine is runnable. The test therefore moves the
		// expiry between the two steps of removeHolder.
		h := lease.held
		client.mu.Lock()
		h.mu.Lock()
		isHeld := h.checkHeld(now())
		h.end = now()
		h.startRelease(false)
		h.mu.Unlock()
		client.mu.Unlock()
		expectEqual(t, "held at the start of the release", isHeld, true)
		expectEqual(t, "release error", lease.Release(), nil)
	})
}

func TestTimingExpiryBeforeTheReleaseIsALoss(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Renew", hangs)
		second.on("Renew", hangs)
		first.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
		_, lease := mustLock(t, client, Options{TTL: time.Second})
		time.Sleep(time.Second)
		var lost *Lost
		expectEqual(t, "lost", errors.As(lease.Release(), &lost), true)
	})
}

func TestTimingCancellationReturnsImmediately(t *testing.T) {
	for _, wait := range []time.Duration{0, time.Minute} {
		simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
			proxy.on("Acquire", hangs)
			ctx, cancel := context.WithCancel(context.Background())
			time.AfterFunc(time.Second, cancel)
			_, _, err := client.Lock(ctx, "a", Options{Wait: wait})
			expectEqual(t, "cancelled", errors.Is(err, context.Canceled), true)
			expectEqual(t, "elapsed", now(), time.Second)
		})
	}
}

func TestTimingClosedClientFailsImmediately(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, _, _ *mock) {
		client.Close()
		if _, _, err := client.Lock(context.Background(), "a", Options{}); err == nil || now() > 0 {
			t.Errorf("%v after %v", err, now())
		}
	})
}
