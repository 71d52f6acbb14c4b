package redlockd

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"
)

// Backlogs and node groups, checked on a virtual clock.

func numberedNames(prefix string, count int) []string {
	names := make([]string, count)
	for i := range names {
		names[i] = fmt.Sprint(prefix, i)
	}
	return names
}

func TestBacklogCausesNoTimeoutAndShortensNoLease(t *testing.T) {
	for _, disabledUntil := range []time.Duration{0, never} {
		simulateCalls(t, func(b batchTest) {
			const delay = 1500 * time.Millisecond
			b.client.first.Load().batcher.disabledUntil = disabledUntil
			b.first.on("CallBatch", delayed(delay, servesCalls(nil)))
			b.first.on("Acquire", delayed(delay, grants("60s", "0s")))
			concurrently(2*maxCallsInFlight+2, func(i int) {
				_, lease, err := b.client.Lock(context.Background(), fmt.Sprint(i), Options{TTL: time.Minute})
				if err != nil || lease.ValidFor() < time.Minute-callTimeout {
					b.Errorf("call %d failed with %v, or its lease is too short", i, err)
				}
			})
			expectEqual(b.T, "failovers", len(b.second.requests("Acquire")), 0)
		})
	}
}

func TestBatchStaysOpenUntilAConnectionIsFree(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("Acquire", delayed(1900*time.Millisecond, grants("60s", "0s")))
		concurrently(maxCallConns+3, func(i int) {
			time.Sleep(time.Duration(i) * 10 * time.Millisecond)
			b.mustLockTogether(Options{}, fmt.Sprint(i-maxCallConns))
		})
		b.expectCalls(b.first, "CallBatch", "0,1,2")
	})
}

func TestWholeBacklogLeavesAHungProxyAfterOneTimeout(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", hangs)
		b.first.on("Acquire", hangs)
		b.mustLockTogether(Options{}, numberedNames("", 2*maxCallsInFlight+2)...)
		expectEqual(b.T, "time of the last grant", withoutYields(now()), callTimeout)
	})
}

func TestCallsAreBatchedByTheirRoutingPrefix(t *testing.T) {
	const mixed = `{"code": "failed_precondition", "details": [{"type": "google.rpc.ErrorInfo",
		"debug": {"reason": "MIXED_GROUPS", "metadata": {"prefixes": "//eu/\neu/\neu/x"}}}]}`
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", func(w http.ResponseWriter, r *http.Request) {
			expectEqual(b.T, "header", r.Header.Get("Redlock-Single-Group"), "1")
			respondWith(http.StatusBadRequest, mixed)(w, r)
		})
		b.mustLockTogether(Options{}, "a", "eu/1")
		b.first.on("CallBatch", servesCalls(nil))
		releaseTogether(b.mustLockTogether(Options{}, "b", "eu", "eu/2", "eu/3", "eu/x", "//eu"))
		b.expectCalls(b.first, "Acquire", "//eu a eu/1 eu/x")
		b.expectCalls(b.first, "CallBatch", "a,eu/1 b,eu eu/2,eu/3 id-b,id-eu id-eu/2,id-eu/3")
	})
}

func TestBacklogOfOnePrefixDoesNotDelayAnother(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.client.first.Load().batcher.addLanes([]string{"eu/"})
		b.first.on("CallBatch", delayed(time.Second, servesCalls(nil)))
		go b.lockTogether(Options{}, numberedNames("eu/", maxCallsInFlight+2)...)
		runUntil(100 * time.Millisecond)
		b.mustLockTogether(Options{}, "a")
		expectEqual(b.T, "grant time", withoutYields(now()), 100*time.Millisecond)
		runUntil(3 * time.Second)
	})
}

func TestNoBatchingSendsEveryCallSingly(t *testing.T) {
	proxy := newMock(t)
	client, err := New(Config{Servers: []string{proxy.URL}, NoBatching: true})
	expectEqual(t, "error", err, nil)
	defer client.Close()
	widenCallBatches(client)
	client.first.Load().batcher.yield = func() { t.Error("a call has opened a batch") }
	_, lease := mustLock(t, client, Options{})
	expectEqual(t, "release error", lease.Release(), nil)
}
