package redlockd

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"testing"
	"time"
)

// Call batches, checked on a virtual clock.

// withoutYields rounds a time down to 10 ms, because a leader yields for 1 or 2 ms in these tests.
func withoutYields(at time.Duration) time.Duration { return at.Truncate(10 * time.Millisecond) }

// simulateCalls runs a test in which calls that start together share a batch at the first proxy.
func simulateCalls(t *testing.T, test func(b batchTest)) {
	simulateBatches(t, func(b batchTest) {
		widenCallBatches(b.client)
		b.first.on("CallBatch", servesCalls(nil))
		test(b)
	})
}

type callBatchRequest struct{ Calls []callRequest }

// key returns the lock name of an acquire, or the lock ID of a release.
func (c callRequest) key() string {
	if c.Acquire != nil {
		return c.Acquire.Name
	}
	return c.Release.LockID
}

// servesCalls grants or releases every call of a batch, except those whose key is in results. It
// replaces SECRETS in such a result with the batch's IDs and its Authorization header.
func servesCalls(results map[string]string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var batch callBatchRequest
		_ = json.NewDecoder(r.Body).Decode(&batch)
		var entries []string
		secrets := r.Header.Get("Authorization")
		for _, call := range batch.Calls {
			entry := `{"release": {"outcome": "RELEASE_OUTCOME_RELEASED"}}`
			if call.Acquire != nil {
				entry = fmt.Sprintf(`{"acquire": {"granted": {"lockId": %q, "fencingToken": "7", "validity": "60s"}}}`, "id-"+call.key())
				secrets += " " + base64.StdEncoding.EncodeToString(call.Acquire.RequestID)
			} else {
				secrets += " " + call.key()
			}
			if result, isOverridden := results[call.key()]; isOverridden {
				entry = result
			}
			entries = append(entries, entry)
		}
		respondOK(`{"results": [`+strings.ReplaceAll(strings.Join(entries, ","), "SECRETS", secrets)+`]}`)(w, r)
	}
}

// expectCalls checks the keys of all requests for a method, as in "a,b c" for two batches.
func (b batchTest) expectCalls(proxy *mock, method, want string) {
	b.Helper()
	var got []string
	for _, request := range proxy.requests(method) {
		var batch callBatchRequest
		_ = json.Unmarshal(request.body.Bytes(), &batch)
		var keys []string
		for _, call := range batch.Calls {
			keys = append(keys, call.key())
		}
		sort.Strings(keys)
		got = append(got, strings.Join(keys, ",")+request.text("name")+request.text("lockId"))
	}
	sort.Strings(got)
	expectEqual(b.T, method+" calls", strings.Join(got, " "), want)
}

// lockTogether starts one Lock call per name at the same time, and waits for them.
func (b batchTest) lockTogether(options Options, names ...string) ([]*Lease, []error) {
	leases, errs := make([]*Lease, len(names)), make([]error, len(names))
	concurrently(len(names), func(i int) { _, leases[i], errs[i] = b.client.Lock(context.Background(), names[i], options) })
	return leases, errs
}

func (b batchTest) mustLockTogether(options Options, names ...string) []*Lease {
	b.Helper()
	leases, errs := b.lockTogether(options, names...)
	expectEqual(b.T, "acquire errors", errors.Join(errs...), nil)
	return leases
}

func releaseTogether(leases []*Lease) []error {
	errs := make([]error, len(leases))
	concurrently(len(leases), func(i int) { errs[i] = leases[i].Release() })
	return errs
}

// startCanceledLock starts a Lock call that is canceled after a timeout, and must then return.
func (b batchTest) startCanceledLock(name string, timeout time.Duration) {
	deadline := now() + timeout
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		if _, _, err := b.client.Lock(ctx, name, Options{}); !errors.Is(err, context.DeadlineExceeded) || now() != deadline {
			b.Errorf("the canceled call returned %v at %v", err, now())
		}
	}()
}

// delayDials makes each connection of the first proxy's calls pool take one second to open.
func (b batchTest) delayDials() {
	pool := b.client.first.Load().calls
	dial := pool.DialContext
	pool.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		time.Sleep(time.Second)
		return dial(ctx, network, address)
	}
}

func dropsConnection(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

func TestBatchWaitsForTheCallersThatAResponseHasWoken(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.mustLockTogether(Options{}, "a", "b")
		// Simulate a goroutine of that batch that gets no processor for 100 ms.
		woken := b.client.first.Load().batcher.defaultLane.woken.Load()
		woken.Go(func() { time.Sleep(100 * time.Millisecond) })

		concurrently(2, func(i int) {
			time.Sleep(time.Duration(i) * 50 * time.Millisecond)
			_, _, err := b.client.Lock(context.Background(), fmt.Sprint("next", i), Options{})
			expectEqual(b.T, "acquire error", err, nil)
		})

		b.expectCalls(b.first, "CallBatch", "a,b next0,next1")
	})
}

func TestLoneCallerSendsSingleRequestsWithoutYielding(t *testing.T) {
	simulateBatches(t, func(b batchTest) {
		b.client.first.Load().batcher.yield = func() { b.Error("a lone caller yielded") }
		for _, name := range []string{"a", "b"} {
			expectEqual(b.T, "release error", b.lock(batchTTL, name)[0].Release(), nil)
		}
		b.expectCalls(b.first, "Acquire", "a b")
		b.expectCalls(b.first, "Release", "id-a id-b")
	})
}

func TestCallThatNoOtherJoinsIsSentSingly(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.lock(batchTTL, "a")
		b.expectCalls(b.first, "Acquire", "a")
		b.expectCalls(b.first, "CallBatch", "")
	})
}

func TestCallsInABatchHaveTheirOwnResults(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", servesCalls(map[string]string{
			"held":   `{"acquire": {"contended": {"owner": "other"}}}`,
			"denied": `{"failed": {"code": 7, "message": "no permission"}}`,
			"down":   `{"failed": {"code": 14, "message": "no quorum"}}`,
			"empty":  `{}`,
			"id-b":   `{"release": {"outcome": "RELEASE_OUTCOME_NOT_HELD"}}`,
		}))
		leases, errs := b.lockTogether(Options{}, "a", "b", "held", "denied", "down", "empty")
		const want = "[<nil> <nil> redlockd: held is held by other redlockd: not allowed: no permission <nil> <nil>]"
		expectEqual(b.T, "acquire errors", fmt.Sprint(errs), want)
		errs = releaseTogether(leases[:2])
		expectEqual(b.T, "only b is lost", errs[0] == nil && errors.Is(errs[1], ErrLost), true)
		b.expectCalls(b.first, "CallBatch", "a,b,denied,down,empty,held id-a,id-b")
		b.expectCalls(b.second, "Acquire", "down empty")
	})
}

func TestFailedCallKeepsItsRetryHintAndField(t *testing.T) {
	var failure batchFailure
	expectEqual(t, "error", json.Unmarshal([]byte(`{"code": 14, "retryAfter": "0.3s"}`), &failure), nil)
	failed := new(proxy).toError(failure.toErrorResponse(), nil).(*Unavailable)
	expectEqual(t, "retry hint", failed.retryAfter, 300*time.Millisecond)
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", servesCalls(map[string]string{
			"a": `{"failed": {"code": 3, "message": "too long", "field": "ttl"}}`,
			"b": `{"failed": {"code": 3, "message": "ttl: too long"}}`,
		}))
		b.mustLockTogether(Options{AtMostEvery: time.Hour}, "a", "b", "c")
		b.expectCalls(b.first, "Acquire", "a b")
		for _, request := range b.first.requests("Acquire") {
			expectEqual(b.T, "mode", request.text("mode"), modeHold)
		}
	})
}

func TestSecretsOfACallBatchAreRedacted(t *testing.T) {
	tokenFile := filepath.Join(t.TempDir(), "token")
	expectEqual(t, "write error", os.WriteFile(tokenFile, []byte("topsecret"), 0o600), nil)
	simulateCalls(t, func(b batchTest) {
		b.client.first.Load().credentials.tokenFile = tokenFile
		const echo = `{"failed": {"code": 3, "message": "SECRETS"}}`
		b.first.on("CallBatch", servesCalls(map[string]string{"b": echo, "id-a": echo}))
		lease, released := b.lock(batchTTL, "a")[0], make(chan error)
		go func() { released <- lease.Release() }()
		_, errs := b.lockTogether(Options{}, "b")
		for _, err := range append(errs, <-released) {
			expectEqual(b.T, "error", fmt.Sprint(err), "redlockd: invalid: Bearer *** *** ***")
		}
	})
}

func TestCallBatchesRespectTheLengthAndSizeLimits(t *testing.T) {
	for nameLength, wantBatches := range map[int]int{1: 2, 500: 4} {
		simulateCalls(t, func(b batchTest) {
			names := make([]string, 300)
			for i := range names {
				names[i] = fmt.Sprintf("%0*d", nameLength, i)
			}
			b.mustLockTogether(Options{Owner: "owner"}, names...)
			expectEqual(b.T, "batches", len(b.first.requests("CallBatch")), wantBatches)
			for _, request := range b.first.requests("CallBatch") {
				expectEqual(b.T, "fits", len(request.fields["calls"].([]any)) <= 256 && request.body.Len() <= 60000, true)
			}
		})
	}
}

func TestSlowBatchNeitherBlocksLaterCallsNorExtendsItsLeases(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", func(w http.ResponseWriter, r *http.Request) {
			if timeout := r.Header.Get("Connect-Timeout-Ms"); timeout != "1800" {
				b.Errorf("Connect-Timeout-Ms is %q", timeout)
			}
			delayed(time.Second, servesCalls(nil))(w, r)
		})
		concurrently(maxCallConns, func(i int) {
			started := time.Duration(i) * 10 * time.Millisecond
			time.Sleep(started)
			leases, errs := b.lockTogether(Options{Wait: time.Minute}, fmt.Sprint("a", i), fmt.Sprint("b", i))
			if errs[0] != nil || withoutYields(now()) != started+time.Second || expiryOf(leases[0]) != started+time.Minute {
				b.Errorf("the batch of %v ended at %v with %v, or its lease is too long", started, now(), errs)
			}
		})
	})
}

func TestOnlySimpleWaitsAreBatched(t *testing.T) {
	for _, test := range []struct {
		prefix  string
		options Options
	}{{"//", Options{}}, {"", Options{And: []string{"c"}}}, {"", Options{Subtree: true}}} {
		simulateCalls(t, func(b batchTest) {
			for _, test.options.Wait = range []time.Duration{0, time.Second} {
				b.mustLockTogether(test.options, test.prefix+"a", test.prefix+"b")
				expectEqual(b.T, "batches", len(b.first.requests("CallBatch")), 1)
			}
		})
	}
}

func TestAcquireThatMustQueueContinuesSinglyAtOnce(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		const mustQueue = `{"mustQueue": {}}`
		b.first.on("CallBatch", delayed(time.Second, servesCalls(map[string]string{"a": mustQueue, "b": mustQueue})))
		b.mustLockTogether(Options{Wait: 5 * time.Second}, "a", "b")
		b.expectCalls(b.first, "Acquire", "a b")
		batch := b.first.requests("CallBatch")[0]
		for _, request := range b.first.requests("Acquire") {
			got := fmt.Sprint(request.fields["attempt"], withoutYields(request.at), request.duration("waited"), request.duration("wait"))
			expectEqual(b.T, "attempt, time, waited and wait", got, fmt.Sprint(2, time.Second, request.at, trialWait))
			expectEqual(b.T, "same request ID", strings.Contains(batch.body.String(), request.text("requestId")), true)
		}
	})
}

func TestGrantForACanceledCallInABatchIsReleased(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", delayed(time.Second, servesCalls(nil)))
		// The canceled call is the leader.
		b.startCanceledLock("a", 500*time.Millisecond)
		runUntil(time.Microsecond)
		b.mustLockTogether(Options{}, "b")
		runUntil(3 * time.Second)
		b.expectCalls(b.first, "CallBatch", "a,b")
		b.expectCalls(b.first, "Release", "id-a")
		b.expectCalls(b.first, "Acquire", "")
	})
}

func TestCallCanceledWhileItsBatchAwaitsAConnectionIsNotSent(t *testing.T) {
	for other, want := range map[string]string{"b": "b", "": ""} {
		simulateCalls(t, func(b batchTest) {
			b.delayDials()
			b.startCanceledLock("a", 500*time.Millisecond)
			b.startCanceledLock("c", 500*time.Millisecond)
			b.mustLockTogether(Options{}, strings.Fields(other)...)
			runUntil(5 * time.Second)
			expectEqual(b.T, "batches", len(b.first.requests("CallBatch")), len(want))
			b.expectCalls(b.first, "CallBatch", want)
			b.expectCalls(b.first, "Acquire", "")
		})
	}
}

func TestAcquiresOfAFailedBatchAreAbandonedSingly(t *testing.T) {
	timesOut := respondWith(http.StatusGatewayTimeout, `{"code": "deadline_exceeded"}`)
	for _, fail := range []http.HandlerFunc{dropsConnection, hangs, timesOut, respondOK(`{"results": [{}]}`)} {
		simulateCalls(t, func(b batchTest) {
			// The transport would replay a request only on a reused connection.
			b.lock(time.Minute, "earlier")
			b.first.on("CallBatch", fail)
			b.first.on("Acquire", staysContended(recordedRequest{}))
			b.second.on("Acquire", staysContended(recordedRequest{}))
			b.lockTogether(Options{}, "a", "b")
			time.Sleep(5 * time.Second)
			b.expectCalls(b.first, "CallBatch", "a,b")
			b.expectCalls(b.first, "Acquire", "a b earlier")
			for _, request := range b.first.requests("Acquire")[1:] {
				expectEqual(b.T, "abandon", request.fields["abandon"] == true, true)
			}
		})
	}
}

func TestOnlyABatchThatWasSentMayHaveReleasedItsLeases(t *testing.T) {
	for _, isRefused := range []bool{false, true} {
		simulateCalls(t, func(b batchTest) {
			leases := b.mustLockTogether(Options{}, "a", "b")
			b.first.on("CallBatch", dropsConnection)
			b.second.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
			if isRefused {
				b.refuseConnections()
			}
			for _, err := range releaseTogether(leases) {
				expectEqual(b.T, "lost", errors.Is(err, ErrLost), isRefused)
			}
		})
	}
}

// refuseConnections makes all further calls to the first proxy fail with a dial error.
func (b batchTest) refuseConnections() {
	runUntil(now())
	pool := b.client.first.Load().calls
	pool.CloseIdleConnections()
	pool.DialContext = func(context.Context, string, string) (net.Conn, error) {
		return nil, &net.OpError{Op: "dial", Err: errors.New("refused")}
	}
}

func TestAcquiresOfAnUnsentBatchAreNotAbandoned(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.refuseConnections()
		b.second.on("Acquire", staysContended(recordedRequest{}))
		b.lockTogether(Options{}, "a", "b")
		time.Sleep(5 * time.Second)
		// An abandon request would fail over to the second proxy too.
		b.expectCalls(b.second, "Acquire", "a b")
	})
}

func TestCloseReleasesTheGrantsOfABatchInFlight(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", delayed(time.Second, servesCalls(nil)))
		b.first.on("Acquire", staysContended(recordedRequest{}))
		go b.lockTogether(Options{}, "a", "b")
		runUntil(500 * time.Millisecond)
		b.client.Close()
		b.expectCalls(b.first, "CallBatch", "a,b id-a,id-b")
		expectEqual(b.T, "end of Close", withoutYields(now()), 2*time.Second)
	})
}

func TestReleasesThatOutlastCloseAreSentSingly(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		leases := b.mustLockTogether(Options{}, "a", "b")
		b.client.Close()
		releaseTogether(leases)
		b.expectCalls(b.first, "Release", "id-a id-b")
	})
}

func TestRejectedCallBatchIsSentSinglyForAMinute(t *testing.T) {
	for _, status := range []int{400, 403, 404, 405, 413, 501} {
		simulateCalls(t, func(b batchTest) {
			b.first.on("CallBatch", respondWith(status, `{"code": "invalid_argument"}`))
			leases := b.mustLockTogether(Options{TTL: batchTTL}, "a", "b")
			expectEqual(b.T, "grant time", withoutYields(now()), 0)
			b.expectCalls(b.first, "Acquire", "a b")
			runUntil(59 * time.Second)
			expectEqual(b.T, "release errors", errors.Join(releaseTogether(leases)...), nil)
			b.expectCalls(b.first, "Renew", "")
			runUntil(61 * time.Second)
			b.mustLockTogether(Options{}, "c", "d")
			b.expectCalls(b.first, "CallBatch", "a,b c,d")
		})
	}
}

func TestCallThatMakesABatchInvalidFailsAlone(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("CallBatch", rejects("name"))
		b.first.on("Acquire", func(w http.ResponseWriter, r *http.Request) {
			var request acquireRequest
			if _ = json.NewDecoder(r.Body).Decode(&request); request.Name == "bad" {
				rejects("name")(w, r)
				return
			}
			grants("60s", "0s")(w, r)
		})
		_, errs := b.lockTogether(Options{}, "a", "bad")
		expectEqual(b.T, "errors", fmt.Sprint(errs), "[<nil> redlockd: invalid: bad name]")
	})
}

func TestRejectedRenewBatchDoesNotDisableCallBatches(t *testing.T) {
	simulateCalls(t, func(b batchTest) {
		b.first.on("RenewBatch", http.NotFound)
		leases := b.mustLockTogether(Options{TTL: batchTTL}, "a", "b")
		runUntil(5 * time.Second)
		b.expectCalls(b.first, "Renew", "id-a id-b")
		releaseTogether(leases)
		b.expectCalls(b.first, "CallBatch", "a,b id-a,id-b")
	})
}
