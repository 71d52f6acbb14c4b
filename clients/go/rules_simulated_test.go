package redlockd

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"testing"
	"time"

	"redlockd/clients/go/internal/testcluster"
)

// Tests of the numbered rules in docs/design/protocol/clients.md that inspect each request.
// They run on a virtual clock, because a timeout on a busy machine would add requests.

func TestRule1OnlyASuccessfulRenewalExtendsTheLease(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, other *mock) {
		proxy.on("Acquire", grants("60s", "0s"))
		_, lease := mustLock(t, client, Options{TTL: 1500 * time.Millisecond})
		first := expiryOf(lease)
		proxy.on("Renew", respondOK(`{"renewed": {"validity": "0.1s"}}`))
		testcluster.Until(t, "a short renewal", func() bool { return len(proxy.requests("Renew")) > 1 })
		if end := expiryOf(lease); end != first {
			t.Errorf("a shorter renewal moved the end by %v", end-first)
		}
		proxy.on("Renew", respondWith(503, `{"code": "unavailable", "message": "no quorum"}`))
		other.on("Renew", respondWith(503, `{"code": "unavailable", "message": "no quorum"}`))
		count := len(proxy.requests("Renew"))
		testcluster.Until(t, "a renewal that fails", func() bool { return len(proxy.requests("Renew")) > count })
		if end := expiryOf(lease); end != first {
			t.Errorf("a renewal that failed moved the end by %v", end-first)
		}
		proxy.on("Renew", respondOK(`{"renewed": {"validity": "120s"}}`))
		testcluster.Until(t, "a longer renewal", func() bool { return expiryOf(lease) > first+30*time.Second })
	})
}

func TestRule4RetriesKeepTheRequestID(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Acquire", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
		tries := 0
		second.on("Acquire", func(w http.ResponseWriter, r *http.Request) {
			switch tries++; tries {
			case 1:
				respondWith(503, `{"code": "unavailable", "message": "no quorum"}`)(w, r)
			case 2:
				respondWith(429, `{"code": "resource_exhausted", "message": "too much"}`)(w, r)
			case 3:
				respondOK(`{"contended": {"owner": "b", "retryAfter": "0.01s"}}`)(w, r)
			default:
				grants("10s", "0s")(w, r)
			}
		})
		mustLock(t, client, Options{Wait: 30 * time.Second})
		requests := append(first.requests("Acquire"), second.requests("Acquire")...)
		attempts := make(map[any]bool)
		for _, request := range requests {
			attempts[request.fields["attempt"]] = true
			if id := request.text("requestId"); id != requests[0].text("requestId") || len(id) != 24 {
				t.Errorf("unexpected request ID %q", id)
			}
		}
		for attempt := range requests {
			if !attempts[float64(attempt+1)] {
				t.Errorf("no attempt %d among %v", attempt+1, attempts)
			}
		}
		if _, lease, err := client.Lock(context.Background(), "b", Options{}); err != nil || lease == nil {
			t.Fatal(err)
		}
		if all := second.requests("Acquire"); all[len(all)-1].text("requestId") == requests[0].text("requestId") {
			t.Error("a different acquire reused the request ID")
		}
	})
}

func TestRule4OptionsMapToRequestFields(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		for kind, options := range map[string]Options{
			`[null,null,null,null]`:                {},
			`["LOCK_MODE_SHARED",["b"],null,null]`: {Shared: true, And: []string{"b"}},
			`["LOCK_MODE_ALL",["b","c"],null,"x"]`: {And: []string{"b", "c"}, Reason: "x"},
			`["LOCK_MODE_ALL",null,true,null]`:     {Subtree: true},
		} {
			mustLock(t, client, options)
			all := proxy.requests("Acquire")
			request := all[len(all)-1].fields
			fields := []any{request["mode"], request["moreNames"], request["subtree"], request["reason"]}
			if text, _ := json.Marshal(fields); string(text) != kind {
				t.Errorf("%+v: %s", options, text)
			}
		}
		proxy.on("Acquire", respondOK(`{"contended": {"owner": "somebody", "name": "b"}}`))
		_, _, err := client.Lock(context.Background(), "a", Options{And: []string{"b"}})
		var contended *Contended
		if !errors.As(err, &contended) || contended.Name != "b" {
			t.Errorf("expected Contended for b, got %v", err)
		}
	})
}

func TestRule5WaiterStaysAtAHealthyProxy(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, busy, other *mock) {
		busy.onAcquire(afterTrial(func(w http.ResponseWriter, r *http.Request) {
			testcluster.Until(t, "two health checks", func() bool { return len(busy.requests("Check")) > 1 })
			grants("10s", "0s")(w, r)
		}))
		mustLock(t, client, Options{Wait: time.Minute})
		if len(busy.requests("Acquire")) != 2 || len(other.requests("Acquire")) != 0 {
			t.Error("the waiter left a healthy proxy")
		}
	})
}

func TestRule6ReleaseStartsAtTheGrantingProxyAndFailsOver(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		ctx, cancel := context.WithCancel(context.Background())
		_, lease, err := client.Lock(ctx, "a", Options{AtMostEvery: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		first.on("Release", respondWith(503, `{"code": "unavailable", "message": "shutting down"}`))
		second.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
		cancel()
		if err := lease.Release(); err != nil {
			t.Errorf("NOT_HELD after a failed attempt should count as released, got %v", err)
		}
		if len(first.requests("Release")) != 1 || len(second.requests("Release")) != 1 {
			t.Error("expected one Release call at each proxy")
		}
		if keepFor := second.requests("Release")[0].duration("keepFor"); keepFor > time.Minute || keepFor <= 0 {
			t.Errorf("unexpected keepFor %v", keepFor)
		}
		acquire := first.requests("Acquire")[0]
		if acquire.duration("ttl") < time.Minute*101/100+20*time.Millisecond || acquire.text("mode") != "LOCK_MODE_ALL" {
			t.Errorf("unexpected ttl %v or mode %v", acquire.fields["ttl"], acquire.fields["mode"])
		}
	})
}

func TestRule6ReleaseOfAnEndedLeaseReportsALoss(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
		_, lease := mustLock(t, client, Options{})
		var lost *Lost
		if err := lease.Release(); !errors.As(err, &lost) || lease.Err() != err || lease.Release() != err {
			t.Errorf("expected the same Lost error from every call, got %v", err)
		}
	})
}

func TestRule6FailedReleaseDoesNotMaskTheWorkResult(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
		proxy.on("Release", respondWith(403, `{"code": "permission_denied", "message": "no"}`))
		broken := errors.New("broken")
		for _, outcome := range []error{nil, broken} {
			work := func(context.Context, *Lease) error { return outcome }
			err := client.Do(context.Background(), "a", Options{AtMostEvery: time.Minute}, work)
			if err != outcome {
				t.Errorf("%v became %v", outcome, err)
			}
		}
		releases := proxy.requests("Release")
		if len(releases) != 2 || releases[0].duration("keepFor") == 0 || releases[1].duration("keepFor") != 0 {
			t.Error("keepFor should be sent only if the work succeeded")
		}
	})
}

func TestRule6ABlockWaitsOnceForAnUnconfirmedRelease(t *testing.T) {
	for _, result := range []error{nil, errors.New("the work failed")} {
		simulate(t, func(t *testing.T, client *Client, first, second *mock) {
			first.on("Acquire", grants("300s", "0s"))
			for _, proxy := range []*mock{first, second} {
				proxy.on("Release", respondWith(503, `{"code": "unavailable", "message": "no quorum"}`))
			}
			began := now()
			err := client.Do(context.Background(), "job", Options{TTL: 300 * time.Second},
				func(context.Context, *Lease) error { return result })
			if waited := now() - began; err != result || waited != retryTimeout {
				t.Errorf("Do returned %v after %v", err, waited)
			}
		})
	}
}
