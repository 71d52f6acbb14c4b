package redlockd

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"
)

// recordedRequest is a request that a mock received.
type recordedRequest struct {
	at     time.Duration
	method string
	fields map[string]any
	body   bytes.Buffer
}

func (r recordedRequest) text(field string) string {
	text, _ := r.fields[field].(string)
	return text
}

func (r recordedRequest) duration(field string) time.Duration {
	d, _ := time.ParseDuration(r.text(field))
	return d
}

// mock is a proxy that grants, renews and releases every request unless a test overrides a method.
type mock struct {
	*httptest.Server
	t testing.TB

	mu       sync.Mutex
	received []recordedRequest
	handlers map[string]http.HandlerFunc
}

func newMock(t testing.TB) *mock {
	m := &mock{t: t, handlers: make(map[string]http.HandlerFunc)}
	m.Server = httptest.NewServer(m)
	t.Cleanup(func() {
		m.CloseClientConnections()
		m.Close()
	})
	return m
}

// on overrides the handler for a method. A nil handler restores the default.
func (m *mock) on(method string, handler http.HandlerFunc) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.handlers[method] = handler
}

// requests returns the requests received so far for a method.
func (m *mock) requests(method string) []recordedRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	var requests []recordedRequest
	for _, request := range m.received {
		if request.method == method {
			requests = append(requests, request)
		}
	}
	return requests
}

func (m *mock) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	call := recordedRequest{at: now(), method: r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]}
	if err := json.NewDecoder(io.TeeReader(r.Body, &call.body)).Decode(&call.fields); err != nil {
		m.t.Errorf("the %s request is not valid JSON: %v", call.method, err)
	}
	r.Body = io.NopCloser(bytes.NewReader(call.body.Bytes()))
	m.mu.Lock()
	m.received = append(m.received, call)
	handler := m.handlers[call.method]
	m.mu.Unlock()
	if handler != nil {
		handler(w, r)
		return
	}
	ttl := call.text("ttl")
	switch call.method {
	case "Acquire":
		grants(ttl, "0s")(w, r)
	case "Renew":
		respondOK(fmt.Sprintf(`{"renewed": {"validity": %q}}`, ttl))(w, r)
	case "RenewBatch":
		renewsBatch(nil)(w, r)
	case "CallBatch":
		// The client then sends each call singly, so request counts do not depend on scheduling.
		http.NotFound(w, r)
	case "Release":
		respondOK(`{"outcome": "RELEASE_OUTCOME_RELEASED"}`)(w, r)
	default:
		respondOK(`{"status": "SERVING"}`)(w, r)
	}
}

const secretID = "rl1_topsecret"

func grants(validity, servedFor string) http.HandlerFunc {
	grant := `{"granted": {"lockId": %q, "fencingToken": "7", "validity": %q, "servedFor": %q}}`
	return respondOK(fmt.Sprintf(grant, secretID, validity, servedFor))
}

// renewsBatch renews every lease of a batch, except those whose lock ID has an entry in results.
func renewsBatch(results map[string]string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var batch renewBatchRequest
		// ServeHTTP has reported invalid JSON.
		_ = json.NewDecoder(r.Body).Decode(&batch)
		var entries []string
		for _, renewal := range batch.Renewals {
			entry, isOverridden := results[renewal.LockID]
			if !isOverridden {
				entry = fmt.Sprintf(`{"renewed": {"validity": "%fs"}}`, time.Duration(renewal.TTL).Seconds())
			}
			entries = append(entries, entry)
		}
		respondOK(`{"results": [`+strings.Join(entries, ",")+`]}`)(w, r)
	}
}

func respondOK(text string) http.HandlerFunc {
	return respondWith(http.StatusOK, text)
}

func respondWith(status int, text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		fmt.Fprint(w, text)
	}
}

// hangs blocks without responding until the client disconnects.
func hangs(_ http.ResponseWriter, r *http.Request) {
	<-r.Context().Done()
}

// connect returns a client for the given proxies, which is closed when the test ends.
func connect(t testing.TB, servers ...string) *Client {
	t.Helper()
	client, err := New(Config{Servers: servers})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client
}

// widenCallBatches makes every call to the client's first proxy wait 1 ms for other calls. On a
// virtual clock, all calls that start together then share a batch.
func widenCallBatches(client *Client) {
	batcher := &client.first.Load().batcher
	batcher.trackCall()
	batcher.yield = func() { time.Sleep(time.Millisecond) }
}

// concurrently runs call in count goroutines and waits for them.
func concurrently(count int, call func(i int)) {
	var running sync.WaitGroup
	for i := range count {
		running.Go(func() { call(i) })
	}
	running.Wait()
}
