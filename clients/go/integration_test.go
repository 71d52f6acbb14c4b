package redlockd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"redlockd/clients/go/internal/testcluster"
)

// Integration tests against real proxies and nodes.

func TestInvalidOptionsAreRejected(t *testing.T) {
	t.Parallel()
	client := connect(t, testcluster.Start(t).URL)
	for _, options := range []Options{
		{TTL: time.Millisecond}, {TTL: time.Hour}, {Slots: 1001}, {Owner: "a;b"}, {TTL: -1}, {Owner: "\xff"},
		{And: []string{"\xff"}}, {Reason: "\xff"},
	} {
		var invalid *Invalid
		if _, _, err := client.Lock(context.Background(), "a", options); !errors.As(err, &invalid) || invalid.Detail == "" {
			t.Errorf("%+v: %v", options, err)
		}
	}
}

func TestRule7CanceledRequestsLeakNoLease(t *testing.T) {
	t.Parallel()
	cluster := testcluster.Start(t)
	client := connect(t, cluster.URL)
	for i := range 300 {
		ctx, cancel := context.WithCancel(context.Background())
		time.AfterFunc(time.Duration(i%60)*50*time.Microsecond, cancel)
		// The TTL outlasts the test, so a leaked lease would block the final acquire.
		if _, lease, err := client.Lock(ctx, "a", Options{TTL: 5 * time.Minute, Wait: time.Duration(i%2) * time.Minute}); err == nil {
			if err := lease.Release(); err != nil {
				t.Fatal(err)
			}
		}
		cancel()
	}
	_, lease := mustLock(t, client, Options{Wait: 20 * time.Second})
	if err := lease.Release(); err != nil {
		t.Error(err)
	}
}

func TestRule8RenewalsContinueWhileTheProgramIsBusy(t *testing.T) {
	// Not parallel: this test occupies the only processor.
	client := connect(t, testcluster.Start(t).URL)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	_, lease := mustLock(t, client, Options{TTL: 9 * time.Second, Wait: time.Minute})
	for first := expiryOf(lease); expiryOf(lease) == first && now() < first; {
	}
	if !lease.IsValid() {
		t.Error(lease.Err())
	}
}

func TestLeaseSurvivesProxyFailureButNotQuorumLoss(t *testing.T) {
	t.Parallel()
	cluster := testcluster.Start(t)
	second, third := cluster.AddProxy(t), cluster.AddProxy(t)
	client := connect(t, second.URL, third.URL, cluster.URL)
	ctx, lease := mustLock(t, client, Options{TTL: 6 * time.Second})
	second.Kill()
	third.Stop()
	first := expiryOf(lease)
	testcluster.Until(t, "a renewal by the last proxy", func() bool { return expiryOf(lease) > first })
	for _, node := range cluster.Nodes[:2] {
		node.Stop()
	}
	<-ctx.Done()
	var lost *Lost
	if !errors.As(lease.Err(), &lost) || !strings.Contains(lost.Detail, cluster.URL+": ") {
		t.Errorf("%#v", lease.Err())
	}
	for _, node := range cluster.Nodes[:2] {
		node.Continue()
	}
}

func TestCloseAfterAThousandLeasesLeaksNoGoroutines(t *testing.T) {
	// Not parallel: this test counts goroutines.
	cluster := testcluster.Start(t)
	before := runtime.NumGoroutine()
	client, err := New(Config{Servers: []string{cluster.URL}})
	if err != nil {
		t.Fatal(err)
	}
	// A long TTL and few concurrent calls keep this test independent of the host's speed. The
	// conformance suite checks that a thousand leases are renewed.
	leases := make([]*Lease, 1000)
	forEach := func(call func(i int) error) {
		const callers = 8
		var work sync.WaitGroup
		for caller := range callers {
			work.Add(1)
			go func(i int) {
				defer work.Done()
				for ; i < len(leases) && !t.Failed(); i += callers {
					if err := call(i); err != nil {
						t.Error(err)
					}
				}
			}(caller)
		}
		work.Wait()
	}
	forEach(func(i int) (err error) {
		_, leases[i], err = client.Lock(context.Background(), fmt.Sprint(i), Options{TTL: 5 * time.Minute, Wait: time.Minute})
		return err
	})
	forEach(func(i int) error { return leases[i].Release() })
	waiting, renewed := mustLock(t, client, Options{TTL: 6 * time.Second})
	first := expiryOf(renewed)
	testcluster.Until(t, "a renewal", func() bool { return expiryOf(renewed) > first })
	client.Close()
	<-waiting.Done()
	testcluster.Until(t, "all goroutines to end", func() bool { return runtime.NumGoroutine() <= before })
}

func TestMalformedResponsesAreDescribed(t *testing.T) {
	// Not parallel: the large response keeps the race detector busy.
	proxy := newMock(t)
	client := connect(t, proxy.URL)
	page := func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/html")
		w.WriteHeader(http.StatusBadGateway)
		_, _ = w.Write([]byte("<html>\x1b[2J</html>"))
	}
	for name, handler := range map[string]http.HandlerFunc{
		`502 Bad Gateway, "text/html"`: page,
		"larger than":                  respondOK(`{"free": {}, "a": "` + strings.Repeat("a", 5<<20) + `"}`),
		"no lock state":                respondOK(`{}`),
		"not a redlockd response":      respondOK(`[`),
		`\x1b[31m`:                     respondWith(503, `{"code": "unavailable", "message": "\u001b[31mno"}`),
	} {
		proxy.on("Get", handler)
		var unavailable *Unavailable
		var err error
		testcluster.Until(t, "a response within the call timeout", func() bool {
			_, _, err = client.Leader(context.Background(), "a")
			return !strings.Contains(fmt.Sprint(err), "timed out")
		})
		if !errors.As(err, &unavailable) || !strings.Contains(err.Error(), name) || strings.Contains(err.Error(), "\x1b") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// connectThroughGateway returns a client of a new cluster, and calls onResponse for each response.
func connectThroughGateway(t *testing.T, onResponse func(method string, status int)) *Client {
	target, err := url.Parse(testcluster.Start(t, "--nodes-timeout", "2s", "--fencing-timeout", "2s").URL)
	if err != nil {
		t.Fatal(err)
	}
	forwarder := httputil.NewSingleHostReverseProxy(target)
	forwarder.ModifyResponse = func(response *http.Response) error {
		onResponse(path.Base(response.Request.URL.Path), response.StatusCode)
		return nil
	}
	gateway := httptest.NewServer(forwarder)
	t.Cleanup(gateway.Close)
	return connect(t, gateway.URL)
}

func TestManyLeasesAreRenewedInBatches(t *testing.T) {
	t.Parallel()
	var batches, singles atomic.Int32
	client := connectThroughGateway(t, func(method string, status int) {
		switch {
		case method == "RenewBatch" && status == http.StatusOK:
			batches.Add(1)
		case method == "Renew":
			singles.Add(1)
		}
	})
	firstExpiry := make(map[*Lease]time.Duration)
	for i := range 300 {
		_, lease, err := client.Lock(context.Background(), fmt.Sprint(i), Options{TTL: 15 * time.Second, Wait: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		firstExpiry[lease] = expiryOf(lease)
	}
	for lease, first := range firstExpiry {
		testcluster.Until(t, "a renewal", func() bool { return expiryOf(lease) > first })
	}
	if batches.Load() == 0 || int(singles.Load()) >= len(firstExpiry) {
		t.Errorf("%d batches and %d single renewals", batches.Load(), singles.Load())
	}
	for lease := range firstExpiry {
		if err := lease.Release(); err != nil {
			t.Fatal(err)
		}
	}
}

// connectWithCallBatches returns a client of a new cluster whose concurrent calls are likely to share
// a batch, and a function that reports whether the proxy has accepted one.
func connectWithCallBatches(t *testing.T) (client *Client, hasBatched func() bool) {
	var accepted atomic.Bool
	client = connectThroughGateway(t, func(method string, status int) {
		if method == "CallBatch" && status == http.StatusOK {
			accepted.Store(true)
		} else if method == "CallBatch" && isBatchRejection(status, nil) {
			t.Errorf("the proxy rejected a call batch with HTTP %d", status)
		}
	})
	widenCallBatches(client)
	return client, func() bool { return accepted.Load() || t.Failed() }
}

func TestBatchedCallersNeverOverlapAndWaitsAreGranted(t *testing.T) {
	t.Parallel()
	client, hasBatched := connectWithCallBatches(t)
	var holders [3]atomic.Int32
	var tokens [len(holders)]atomic.Uint64
	cycle := func(caller int) {
		lock, wait := caller%len(holders), time.Duration(caller%2)*time.Minute
		err := client.Do(context.Background(), fmt.Sprint(lock), Options{TTL: time.Minute, Wait: wait}, func(_ context.Context, lease *Lease) error {
			defer holders[lock].Add(-1)
			if holders[lock].Add(1) > 1 || tokens[lock].Swap(lease.Token()) >= lease.Token() {
				t.Errorf("lock %d has two holders, or token %d is not the highest", lock, lease.Token())
			}
			time.Sleep(time.Millisecond)
			return nil
		})
		if err != nil && (wait > 0 || !errors.Is(err, ErrContended)) {
			t.Error(err)
		}
	}
	testcluster.Until(t, "a call batch", func() bool {
		concurrently(24, func(caller int) {
			for range 4 {
				cycle(caller)
			}
		})
		return hasBatched()
	})
}

func TestInvalidAndCanceledCallsInABatchAffectNoOthersAndLeakNoLease(t *testing.T) {
	t.Parallel()
	client, hasBatched := connectWithCallBatches(t)
	// The TTL outlasts the test, so a leaked lease would block the final acquire.
	cycle := func(ctx context.Context, caller int, owner string) error {
		options := Options{TTL: 5 * time.Minute, Wait: 30 * time.Second, Owner: owner}
		return client.Do(ctx, fmt.Sprint(caller), options, func(context.Context, *Lease) error { return nil })
	}
	testcluster.Until(t, "a call batch", func() bool {
		concurrently(24, func(caller int) {
			switch caller % 3 {
			case 0:
				var invalid *Invalid
				if err := cycle(context.Background(), caller, "a;b"); !errors.As(err, &invalid) || invalid.field != "owner" {
					t.Errorf("an invalid owner: %#v", err)
				}
			case 1:
				ctx, cancel := context.WithTimeout(context.Background(), time.Duration(caller)*300*time.Microsecond)
				defer cancel()
				_ = cycle(ctx, caller, "")
			}
			if err := cycle(context.Background(), caller, ""); err != nil {
				t.Error(err)
			}
		})
		return hasBatched()
	})
}
