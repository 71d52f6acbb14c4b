package redlockd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand"
	"net/http"
	"sort"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// The shared tick and batch renewal, checked on a virtual clock.

// batchTTL gives a renewal period of 4 s and a join window of 1 s.
const batchTTL = 12 * time.Second

// batchTest is a client of two mock proxies. Each lock ID is the lock name with the prefix "id-".
type batchTest struct {
	*testing.T
	client        *Client
	first, second *mock
	hookErrors    chan string
}

func simulateBatches(t *testing.T, test func(b batchTest)) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		b := batchTest{t, client, first, second, make(chan string, 1000)}
		client.onRenewalError = func(name string, err error) { b.hookErrors <- name + ": " + err.Error() }
		grant := func(w http.ResponseWriter, r *http.Request) {
			var request struct{ Name, TTL string }
			_ = json.NewDecoder(r.Body).Decode(&request)
			id, _ := json.Marshal("id-" + request.Name)
			fmt.Fprintf(w, `{"granted": {"lockId": %s, "fencingToken": "7", "validity": %q}}`, id, request.TTL)
		}
		first.on("Acquire", grant)
		second.on("Acquire", grant)
		test(b)
	})
}

func (b batchTest) lock(ttl time.Duration, names ...string) (leases []*Lease) {
	b.Helper()
	for _, name := range names {
		_, lease, err := b.client.Lock(context.Background(), name, Options{TTL: ttl})
		expectEqual(b.T, "acquire error", err, nil)
		leases = append(leases, lease)
	}
	return leases
}

// runUntil advances the clock to a time and lets everything that is due then finish.
func runUntil(at time.Duration) {
	time.Sleep(at - now())
	synctest.Wait()
}

// renewedNames returns the sorted lock names of a Renew or RenewBatch request.
func renewedNames(request recordedRequest) (names []string) {
	batch := renewBatchRequest{[]renewRequest{{LockID: request.text("lockId")}}}
	_ = json.Unmarshal(request.body.Bytes(), &batch)
	for _, renewal := range batch.Renewals {
		names = append(names, strings.TrimPrefix(renewal.LockID, "id-"))
	}
	sort.Strings(names)
	return names
}

// expectRequests checks the times and lock names of all requests for a method, as in "4s:a,b 8s:a".
func (b batchTest) expectRequests(proxy *mock, method, want string) {
	b.Helper()
	var got []string
	for _, request := range proxy.requests(method) {
		got = append(got, fmt.Sprintf("%v:%s", request.at, strings.Join(renewedNames(request), ",")))
	}
	sort.Strings(got)
	expectEqual(b.T, method+" requests", strings.Join(got, " "), want)
}

func (b batchTest) takeHookErrors() (errs []string) {
	for len(b.hookErrors) > 0 {
		errs = append(errs, <-b.hookErrors)
	}
	sort.Strings(errs)
	return errs
}

func TestLeasesReturnToTheirRhythmAfterAnOutage(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		// Both proxies respond to each lease's attempts when the outage ends.
		paused := func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(7500*time.Millisecond - now())
			respondOK(`{"renewed": {"validity": "12s"}}`)(w, r)
		}
		b.first.on("Renew", paused)
		b.second.on("Renew", paused)
		b.lock(batchTTL, "a")
		runUntil(2 * time.Second)
		b.lock(batchTTL, "b")
		runUntil(15 * time.Second)

		var later []string
		for _, proxy := range []*mock{b.first, b.second} {
			for _, request := range append(proxy.requests("Renew"), proxy.requests("RenewBatch")...) {
				if request.at > 9*time.Second {
					later = append(later, fmt.Sprint(request.at, renewedNames(request)))
				}
			}
		}
		sort.Strings(later)
		expectEqual(b.T, "later renewals", strings.Join(later, ", "), "10s [b], 12s [a], 14s [b]")
	})
}

func TestBatchGroupsLeasesWithinATwelfthOfTheirOwnTTL(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.lock(batchTTL, "a")
		b.lock(15*time.Second, "long")
		runUntil(time.Second)
		b.lock(batchTTL, "b")
		runUntil(1100 * time.Millisecond)
		b.lock(batchTTL, "late")
		runUntil(2700 * time.Millisecond)
		short := b.lock(6*time.Second, "short")[0]
		runUntil(4600 * time.Millisecond)
		expectEqual(b.T, "release error", short.Release(), nil)
		runUntil(6 * time.Second)
		b.expectRequests(b.first, "RenewBatch", "4s:a,b,long")
		b.expectRequests(b.first, "Renew", "5.1s:late")
	})
}

func TestBatchIsSentToEachLeasesOwnProxy(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.lock(batchTTL, "a", "b")
		b.first.on("Acquire", noQuorum)
		b.lock(batchTTL, "c", "d")
		runUntil(5 * time.Second)
		b.expectRequests(b.first, "RenewBatch", "4s:a,b")
		b.expectRequests(b.second, "RenewBatch", "4s:c,d")
	})
}

func TestBatchRenewsRandomLeasesNeitherLateNorTooEarly(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		random := rand.New(rand.NewSource(1))
		ttls, renewedAt := make(map[string]time.Duration), make(map[string]time.Duration)
		for i := range 100 {
			time.Sleep(time.Duration(random.Intn(50)) * time.Millisecond)
			name := fmt.Sprint(i)
			ttls[name], renewedAt[name] = time.Duration(3+random.Intn(20))*time.Second, now()
			b.lock(ttls[name], name)
		}
		runUntil(20 * time.Second)
		requests := append(b.first.requests("Renew"), b.first.requests("RenewBatch")...)
		sort.Slice(requests, func(i, j int) bool { return requests[i].at < requests[j].at })
		for _, request := range requests {
			for _, name := range renewedNames(request) {
				if gap, ttl := request.at-renewedAt[name], ttls[name]; gap > ttl/3 || gap < ttl/3-ttl/12 {
					b.Errorf("a lease with a TTL of %v was renewed after %v", ttl, gap)
				}
				renewedAt[name] = request.at
			}
		}
		for name, at := range renewedAt {
			expectEqual(b.T, "the last renewal is recent", now()-at <= ttls[name]/3, true)
		}
	})
}

func TestBatchResultsApplyPerLease(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.first.on("RenewBatch", delayed(time.Second, renewsBatch(map[string]string{
			"id-served": `{"renewed": {"validity": "12s", "servedFor": "0.25s"}}`,
			"id-lost":   `{"lost": {"validity": "3s", "revoked": true}}`,
			"id-failed": `{"failed": {"code": 14, "message": "no quorum for id-failed", "retryAfter": "0.1s"}}`,
			"id-denied": `{"failed": {"code": 7, "message": "no access"}}`,
			"id-empty":  `{}`,
		})))
		leases := b.lock(batchTTL, "renewed", "served", "lost", "failed", "denied", "empty")
		runUntil(5 * time.Second)
		expectEqual(b.T, "validity", leases[0].ValidFor(), 11*time.Second)
		expectEqual(b.T, "validity with servedFor", leases[1].ValidFor(), 11250*time.Millisecond)
		var lost *Lost
		expectEqual(b.T, "lost", errors.As(leases[2].Err(), &lost), true)
		expectEqual(b.T, "time left", lost.Left, 2*time.Second)
		expectEqual(b.T, "hook errors", strings.Join(b.takeHookErrors(), "\n"), strings.Join([]string{
			"denied: redlockd: not allowed: no access",
			"empty: redlockd: unavailable: http://first.invalid: the Renew response has no result",
			"failed: redlockd: unavailable: http://first.invalid: unavailable: no quorum for ***",
			"lost: redlockd: the lease of lost is lost: an operator revoked it",
		}, "\n"))
		runUntil(9 * time.Second)
		b.expectRequests(b.second, "Renew", "")
		b.expectRequests(b.second, "RenewBatch", "5s:denied,empty,failed 8s:denied,empty,failed")
	})
}

func TestBatchFailureIsOneFailedAttemptPerLease(t *testing.T) {
	for name, handler := range map[string]http.HandlerFunc{
		"proxy error":      respondWith(503, `{"code": "unavailable", "message": "id-a and id-b failed"}`),
		"gateway error":    respondWith(502, "<html>"),
		"too few results":  respondOK(`{"results": [{"lost": {}}]}`),
		"too many results": respondOK(`{"results": [{"lost": {}}, {"lost": {}}, {"lost": {}}]}`),
		"malformed":        respondOK(`{"results": [{"lost": {}}, {"renewed": {"validity": "x"}}]}`),
	} {
		t.Run(name, func(t *testing.T) {
			simulateBatches(t, func(b batchTest) {
				b.first.on("RenewBatch", handler)
				b.lock(batchTTL, "a", "b")
				runUntil(8 * time.Second)
				b.expectRequests(b.first, "Renew", "")
				b.expectRequests(b.second, "Renew", "")
				b.expectRequests(b.second, "RenewBatch", "4s:a,b 8s:a,b")
				errs := b.takeHookErrors()
				expectEqual(b.T, "hook calls", len(errs), 2)
				expectEqual(b.T, "contains a lock ID", strings.Contains(fmt.Sprint(errs), "id-"), false)
			})
		})
	}
}

func TestBatchAtAHungProxyFailsOverLikeASingleRenewal(t *testing.T) {
	// The next proxy is tried after a quarter of the time until the loss, or after the call timeout.
	for ttl, want := range map[time.Duration]string{batchTTL: "5.875s", time.Minute: "22s"} {
		for method, names := range map[string][]string{"Renew": {"a"}, "RenewBatch": {"a", "b"}} {
			simulateBatches(t, func(b batchTest) {
				b.first.on("Renew", hangs)
				b.first.on("RenewBatch", hangs)
				b.lock(ttl, names...)
				runUntil(ttl / 2)
				b.expectRequests(b.second, method, want+":"+strings.Join(names, ","))
			})
		}
	}
}

func TestBatchAtAHungProxyIsRepeatedForLeasesOfDifferentAges(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.first.on("RenewBatch", hangs)
		b.lock(batchTTL, "a")
		runUntil(time.Second)
		b.lock(batchTTL, "b")
		runUntil(7 * time.Second)
		b.expectRequests(b.second, "RenewBatch", "5.875s:a,b")
		b.expectRequests(b.second, "Renew", "")
	})
}

func TestBatchIsRepeatedOnlyOnce(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.first.on("RenewBatch", noQuorum)
		b.second.on("RenewBatch", noQuorum)
		b.lock(batchTTL, "a", "b")
		runUntil(7 * time.Second)
		b.expectRequests(b.first, "RenewBatch", "4s:a,b")
		b.expectRequests(b.second, "RenewBatch", "4s:a,b")
		b.expectRequests(b.first, "Renew", "5.875s:a 5.875s:b")
	})
}

func TestBatchIsNotRepeatedAtTheOnlyProxy(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		only := b.client.first.Load()
		only.next = only
		b.first.on("RenewBatch", noQuorum)
		b.lock(batchTTL, "a", "b")
		runUntil(7 * time.Second)
		b.expectRequests(b.first, "RenewBatch", "4s:a,b")
		b.expectRequests(b.first, "Renew", "5.875s:a 5.875s:b")
	})
}

func TestBatchRejectionFallsBackToSingleRenewalsForAMinute(t *testing.T) {
	rejections := []http.HandlerFunc{respondWith(500, `{"code": "unimplemented"}`)}
	for _, status := range []int{400, 403, 404, 405, 413, 501} {
		rejections = append(rejections, respondWith(status, "<html>"))
	}
	for _, rejection := range rejections {
		simulateBatches(t, func(b batchTest) {
			b.first.on("RenewBatch", rejection)
			b.lock(batchTTL, "a", "b")
			runUntil(4 * time.Second)
			b.expectRequests(b.first, "Renew", "4s:a 4s:b")
			b.first.on("RenewBatch", nil)
			runUntil(65 * time.Second)
			b.expectRequests(b.first, "RenewBatch", "1m4s:a,b 4s:a,b")
			expectEqual(b.T, "single renewals", len(b.first.requests("Renew")), 30)
			b.expectRequests(b.second, "Renew", "")
			expectEqual(b.T, "hook calls", len(b.takeHookErrors()), 0)
		})
	}
}

func TestBatchDoesNotReviveLeasesThatEndedMeanwhile(t *testing.T) {
	for _, response := range []http.HandlerFunc{renewsBatch(nil), noQuorum, http.NotFound} {
		simulateBatches(t, func(b batchTest) {
			b.first.on("RenewBatch", delayed(time.Second, response))
			leases := b.lock(batchTTL, "released", "detached", "lost", "held")
			runUntil(4500 * time.Millisecond)
			expectEqual(b.T, "release error", leases[0].Release(), nil)
			_, err := leases[1].Detach()
			expectEqual(b.T, "detach error", err, nil)
			b.client.simulateLoss("id-lost")
			runUntil(20 * time.Second)
			for i, lease := range leases {
				expectEqual(b.T, lease.Name()+" is valid", lease.IsValid(), i == 3)
			}
			expectEqual(b.T, "batches", len(b.first.requests("RenewBatch")), 1)
			for _, request := range append(b.first.requests("Renew"), b.second.requests("Renew")...) {
				expectEqual(b.T, "renewed lease", renewedNames(request)[0], "held")
			}
		})
	}
}

func TestBatchAtAHungProxyDoesNotDelayClose(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.first.on("RenewBatch", hangs)
		b.lock(batchTTL, "a", "b")
		runUntil(4 * time.Second)
		b.client.Close()
		expectEqual(b.T, "time after the notice", now(), 4500*time.Millisecond)
	})
}

func TestBatchIsSplitByCountAndEncodedSize(t *testing.T) {
	for _, test := range []struct {
		leases  int
		padding string
		// want has the number of renewals in each request, in ascending order.
		want string
	}{
		{300, "", "[44 256]"},
		{5, strings.Repeat("x", 25000), "[1 2 2]"},
		// JSON encodes this character in six bytes.
		{4, strings.Repeat("<", 4000), "[2 2]"},
		{2, strings.Repeat("x", 61000), "[1 1]"},
	} {
		simulateBatches(t, func(b batchTest) {
			for i := 0; i < test.leases; i++ {
				b.lock(batchTTL, fmt.Sprint(i, test.padding))
			}
			b.first.on("RenewBatch", delayed(time.Second, renewsBatch(nil)))
			runUntil(4 * time.Second)
			var counts []int
			for _, request := range append(b.first.requests("Renew"), b.first.requests("RenewBatch")...) {
				counts = append(counts, len(renewedNames(request)))
			}
			sort.Ints(counts)
			expectEqual(b.T, "renewals per request", fmt.Sprint(counts), test.want)
		})
	}
}

func TestBatchLengthFillsRequestsUpToTheSizeLimit(t *testing.T) {
	random := rand.New(rand.NewSource(1))
	for range 20 {
		var leases []*heldLock
		var renewals []renewRequest
		for len(leases) < 100 {
			id := strings.Repeat([]string{"x", "é", `"`}[random.Intn(3)], 500+random.Intn(1000))
			h := &heldLock{lockID: &id, ttl: time.Duration(random.Int63n(int64(time.Hour)))}
			leases, renewals = append(leases, h), append(renewals, h.renewRequest())
		}
		count := batchLength(leases)
		fitting, _ := json.Marshal(renewBatchRequest{renewals[:count]})
		oversized, _ := json.Marshal(renewBatchRequest{renewals[:count+1]})
		if len(fitting) > maxBatchSize || len(oversized) < maxBatchSize {
			t.Errorf("%d renewals take %d bytes, and one more takes %d", count, len(fitting), len(oversized))
		}
	}
}
