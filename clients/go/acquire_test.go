package redlockd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"
)

// Tests of long holds, long waits, cancellation and failover, on a virtual clock.

func rejects(field string) http.HandlerFunc {
	const body = `{"code": "invalid_argument", "message": "bad %[1]s", "details": [
		{"type": "google.rpc.BadRequest", "debug": {"fieldViolations": [{"field": %[1]q}]}}]}`
	return respondWith(400, fmt.Sprintf(body, field))
}

// onAcquire makes the mock choose its response from the fields of the latest Acquire request.
func (m *mock) onAcquire(choose func(recordedRequest) http.HandlerFunc) {
	m.on("Acquire", func(w http.ResponseWriter, r *http.Request) {
		all := m.requests("Acquire")
		choose(all[len(all)-1])(w, r)
	})
}

// staysContended responds when the request's wait has ended.
func staysContended(request recordedRequest) http.HandlerFunc {
	return delayed(request.duration("wait"), respondOK(`{"contended": {"retryAfter": "5s"}}`))
}

// afterTrial keeps the lock contended for the first request, and then uses handler.
func afterTrial(handler http.HandlerFunc) func(recordedRequest) http.HandlerFunc {
	return func(request recordedRequest) http.HandlerFunc {
		if request.duration("wait") == trialWait {
			return staysContended(request)
		}
		return handler
	}
}

// lockAndCancel waits for a lock and cancels the wait after one second.
func lockAndCancel(t *testing.T, client *Client) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_, _, err := client.Lock(ctx, "a", Options{Wait: time.Minute, And: []string{"b"}})
	expectEqual(t, "canceled", errors.Is(err, context.DeadlineExceeded), true)
}

func TestLongAtMostEveryFallsBackToAHold(t *testing.T) {
	const period = 35 * 24 * time.Hour
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.onAcquire(func(request recordedRequest) http.HandlerFunc {
			if request.duration("ttl") > 5*time.Minute {
				return rejects("ttl")
			}
			return grants("10s", "0s")
		})
		_, lease := mustLock(t, client, Options{AtMostEvery: period})
		hold := proxy.requests("Acquire")[1]
		expectEqual(t, "mode", hold.text("mode"), modeHold)
		expectEqual(t, "holdFor", hold.duration("holdFor"), period)
		expectEqual(t, "ttl", hold.duration("ttl"), defaultTTL)
		time.Sleep(time.Minute)
		expectEqual(t, "release error", lease.Release(), nil)
		expectEqual(t, "keepFor", proxy.requests("Release")[0].duration("keepFor"), period-time.Minute)
	})
}

func TestRejectedHoldIsNotRetried(t *testing.T) {
	for field, want := range map[string]string{"hold_for": "bad hold_for", "ttl": "bad ttl"} {
		simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
			proxy.onAcquire(func(request recordedRequest) http.HandlerFunc {
				if request.text("mode") == modeHold {
					return rejects(field)
				}
				return rejects("ttl")
			})
			_, _, err := client.Lock(context.Background(), "a", Options{AtMostEvery: time.Hour})
			if !errors.As(err, new(*Invalid)) || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %v", field, err)
			}
			expectEqual(t, "requests", len(proxy.requests("Acquire")), 2)
		})
	}
}

func TestLongWaitIsSplitWithoutPauses(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.onAcquire(staysContended)
		_, _, err := client.Lock(context.Background(), "a", Options{Wait: 25 * time.Second})
		expectEqual(t, "contended", errors.As(err, new(*Contended)), true)
		var got []string
		for _, request := range proxy.requests("Acquire") {
			got = append(got, fmt.Sprint(request.fields["attempt"], request.at, request.duration("waited"), request.duration("wait")))
		}
		expectEqual(t, "attempt, time, waited and wait", strings.Join(got, ", "), "1 0s 0s 1.5s, 2 1.5s 1.5s 10s, 3 11.5s 11.5s 10s, 4 21.5s 21.5s 3.5s")
	})
}

func TestFurtherWaitIsSentUnlessZero(t *testing.T) {
	grantsAtOnce := func(recordedRequest) http.HandlerFunc { return grants("10s", "0s") }
	for _, test := range []struct {
		wait    time.Duration
		respond func(recordedRequest) http.HandlerFunc
		want    string
	}{
		{0, staysContended, "[<nil>]"},
		{trialWait, staysContended, "[<nil>]"},
		{25 * time.Second, staysContended, "[23.500000000s 13.500000000s 3.500000000s <nil>]"},
		{Forever, grantsAtOnce, "[315360000.000000000s]"},
	} {
		simulate(t, func(t *testing.T, client *Client, first, second *mock) {
			first.onAcquire(test.respond)
			_, _, err := client.Lock(context.Background(), "a", Options{Wait: test.wait})
			expectEqual(t, "granted or contended", err == nil || errors.As(err, new(*Contended)), true)
			var got []any
			for _, request := range append(first.requests("Acquire"), second.requests("Acquire")...) {
				got = append(got, request.fields["furtherWait"])
			}
			expectEqual(t, "furtherWait", fmt.Sprint(got), test.want)
		})
	}
}

// The in-memory connections cannot be half-closed, like a load balancer that hides the disconnect.
func TestCanceledWaitIsAbandoned(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.onAcquire(func(request recordedRequest) http.HandlerFunc {
			if request.duration("wait") > 0 {
				return hangs
			}
			return grants("60s", "0s")
		})
		lockAndCancel(t, client)
		time.Sleep(5 * time.Second)
		waiting, abandon := proxy.requests("Acquire")[0], proxy.requests("Acquire")[1]
		expectEqual(t, "abandon time", abandon.at, 2*time.Second)
		expectEqual(t, "fields", fmt.Sprint(abandon.fields["abandon"], abandon.fields["attempt"], abandon.fields["wait"]), "true 2 <nil>")
		expectEqual(t, "has furtherWait", abandon.fields["furtherWait"] != nil, false)
		for _, field := range []string{"name", "moreNames", "mode", "requestId"} {
			expectEqual(t, field, fmt.Sprint(abandon.fields[field]), fmt.Sprint(waiting.fields[field]))
		}
		expectEqual(t, "releases", len(proxy.requests("Release")), 1)
	})
}

const heldByCopy = `{"contended": {"heldBySameRequest": true}}`

func TestCanceledAcquireWhoseCopyHoldsTheLockIsAbandoned(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.onAcquire(func(request recordedRequest) http.HandlerFunc {
			if request.fields["abandon"] != nil {
				return grants("60s", "0s")
			}
			return delayed(1500*time.Millisecond, respondOK(heldByCopy))
		})
		lockAndCancel(t, client)
		time.Sleep(5 * time.Second)
		expectEqual(t, "releases", len(proxy.requests("Release")), 1)
	})
}

func TestRefusalsByCopiesAreRetriedOnce(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Acquire", respondOK(heldByCopy))
		_, _, err := client.Lock(context.Background(), "a", Options{})
		expectEqual(t, "contended", errors.Is(err, ErrContended), true)
		time.Sleep(time.Minute)
		var abandons []bool
		for _, request := range proxy.requests("Acquire") {
			abandons = append(abandons, request.fields["abandon"] != nil)
		}
		expectEqual(t, "abandon fields", fmt.Sprint(abandons), "[false false true true]")
	})
}

func TestGrantLongAfterTheCancellationIsReleased(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.onAcquire(func(request recordedRequest) http.HandlerFunc {
			if request.duration("wait") > 0 {
				return delayed(3*time.Second, grants("60s", "3s"))
			}
			return staysContended(request)
		})
		lockAndCancel(t, client)
		time.Sleep(time.Minute)
		expectEqual(t, "release time", proxy.requests("Release")[0].at, 3*time.Second)
	})
}

func TestCloseSendsPendingAbandonsAndWaitsTwoSeconds(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Acquire", hangs)
		lockAndCancel(t, client)
		client.Close()
		expectEqual(t, "abandon time", proxy.requests("Acquire")[1].at, time.Second)
		expectEqual(t, "end of Close", now(), 3*time.Second)
	})
}

func TestUnknownResultIsAbandonedOnlyIfTheAcquireFails(t *testing.T) {
	for response, want := range map[string]int{`{"contended": {}}`: 1, `{"granted": {"lockId": "x", "fencingToken": "1", "validity": "60s"}}`: 0} {
		simulate(t, func(t *testing.T, client *Client, first, second *mock) {
			first.onAcquire(func(request recordedRequest) http.HandlerFunc {
				if request.fields["abandon"] != nil {
					return staysContended(request)
				}
				return respondWith(http.StatusGatewayTimeout, "<html>")
			})
			second.on("Acquire", respondOK(response))
			_, _, ok, err := client.TryLock(context.Background(), "a", Options{})
			expectEqual(t, "result", err == nil && ok == (want == 0), true)
			time.Sleep(5 * time.Second)
			expectEqual(t, "abandon requests", len(first.requests("Acquire"))-1, want)
		})
	}
}

func TestWaiterLeavesAnUnhealthyProxyOnlyForABetterOne(t *testing.T) {
	notServing := respondOK(`{"status": "NOT_SERVING"}`)
	for _, test := range []struct {
		first, second http.HandlerFunc
		grantTime     time.Duration
	}{
		{notServing, nil, trialWait + 2*time.Second},
		{respondWith(http.StatusBadGateway, "<html>"), nil, trialWait + 2*time.Second},
		{hangs, nil, trialWait + 4*time.Second},
		{notServing, notServing, trialWait + 9*time.Second},
	} {
		simulate(t, func(t *testing.T, client *Client, first, second *mock) {
			first.onAcquire(afterTrial(delayed(9*time.Second, grants("10s", "9s"))))
			first.on("Check", test.first)
			second.on("Check", test.second)
			mustLock(t, client, Options{Wait: time.Minute})
			expectEqual(t, "grant time", now(), test.grantTime)
		})
	}
}

func TestWaiterSoonLeavesAServingProxyThatCannotGrant(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, _ *mock) {
		first.onAcquire(func(request recordedRequest) http.HandlerFunc { return delayed(request.duration("wait"), noQuorum) })

		mustLock(t, client, Options{Wait: time.Minute})

		expectEqual(t, "grant time", now(), trialWait)
	})
}

func TestErrorHasTheLastCompleteAttemptAtEachProxy(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		// The deadline of 10 s cuts the third attempt at the second proxy short.
		first.on("Acquire", hangs)
		second.on("Acquire", delayed(1500*time.Millisecond, noQuorum))

		_, _, err := client.Lock(context.Background(), "a", Options{})

		want := "http://first.invalid: the request timed out; http://second.invalid: unavailable: no quorum"
		expectEqual(t, "error", err.(*Unavailable).Detail, want)
	})
}

func TestLookupPassesOverAProxyWithoutAQuorum(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Get", noQuorum)
		second.on("Get", respondOK(`{"held": {"owner": "b"}}`))
		for range 2 {
			owner, _, _ := client.Leader(context.Background(), "a")
			expectEqual(t, "owner", owner, "b")
		}
		expectEqual(t, "requests at the first proxy", len(first.requests("Get")), 1)
	})
}

func TestWaitAtOneAddressIsShortUntilContendedOrFor10Seconds(t *testing.T) {
	for want, response := range map[string]http.HandlerFunc{
		"[1.5s 10s 10s 10s 10s]":    respondOK(`{"contended": {}}`),
		"[1.5s 1.5s 1.5s 1.5s 10s]": noQuorum,
	} {
		simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
			only := client.first.Load()
			only.next = only
			proxy.on("Acquire", delayed(2600*time.Millisecond, response))
			if _, _, err := client.Lock(context.Background(), "a", Options{Wait: time.Minute}); err == nil {
				t.Fatal("the lock was granted")
			}

			var waits []time.Duration
			for _, request := range proxy.requests("Acquire")[:5] {
				waits = append(waits, request.duration("wait"))
			}
			expectEqual(t, "waits", fmt.Sprint(waits), want)
		})
	}
}
