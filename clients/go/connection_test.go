package redlockd

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync"
	"testing"
	"time"
)

func TestRequestIsNotSentOnAConnectionThatArrivesAfterTheInterruption(t *testing.T) {
	var request halfCloser
	request.trace(context.Background())
	request.interrupt()
	near, far := net.Pipe()
	go func() { _, _ = io.Copy(io.Discard, far) }()
	request.gotConn(httptrace.GotConnInfo{Conn: near})
	if _, err := near.Write([]byte("POST")); err == nil || request.wasSent() {
		t.Error("the request can still reach the proxy, and its grant would not be read")
	}
}

func TestConcurrentWaitingRequestsReuseTheirConnections(t *testing.T) {
	t.Parallel()
	const callers = 2 * maxCallConns
	proxy := newMock(t)
	client := connect(t, proxy.URL)
	var mu sync.Mutex
	connections := make(map[string]bool)
	for range 3 {
		var arrived, ended sync.WaitGroup
		arrived.Add(callers)
		proxy.on("Acquire", func(w http.ResponseWriter, r *http.Request) {
			mu.Lock()
			connections[r.RemoteAddr] = true
			mu.Unlock()
			arrived.Done()
			arrived.Wait()
			respondOK(`{"contended": {}}`)(w, r)
		})
		for range callers {
			ended.Go(func() {
				_, _ = client.first.Load().acquire(context.Background(), acquireRequest{Wait: jsonDuration(time.Minute)})
			})
		}
		ended.Wait()
	}
	// The transport may discard a connection on a busy host, so allow for some new ones.
	if len(connections) >= 2*callers {
		t.Errorf("%d callers used %d connections", callers, len(connections))
	}
}
