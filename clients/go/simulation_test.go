package redlockd

import (
	"context"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"
)

// init makes the lease clock follow virtual time inside a synctest bubble, where time starts on
// 1 January 2000. All other tests stay on the system clock.
func init() {
	start := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)
	now = func() time.Duration {
		if at := time.Now(); at.UTC().Year() == start.Year() {
			return at.Sub(start)
		}
		return systemNow()
	}
}

// simulate runs a test on a virtual clock that starts at zero, with a client of two mock proxies.
// Time advances only while all goroutines are blocked, which requires in-memory connections.
func simulate(t *testing.T, test func(t *testing.T, client *Client, first, second *mock)) {
	synctest.Test(t, func(t *testing.T) {
		// A bubble must not end while a handler is still sleeping.
		t.Cleanup(func() { time.Sleep(time.Minute) })
		client := connect(t, "http://first.invalid", "http://second.invalid")
		first := client.first.Load()
		test(t, client, serveInMemory(t, first), serveInMemory(t, first.next))
	})
}

// serveInMemory routes all connections for a proxy to a new mock.
func serveInMemory(t *testing.T, target *proxy) *mock {
	m := &mock{t: t, handlers: make(map[string]http.HandlerFunc)}
	dial := func(context.Context, string, string) (net.Conn, error) {
		near, far := net.Pipe()
		// Serve returns after one connection, which it continues to handle in the background.
		_ = http.Serve(&singleListener{far}, m)
		return near, nil
	}
	for _, pool := range target.pools() {
		pool.DialContext = dial
	}
	return m
}

// singleListener is a listener that accepts one existing connection.
type singleListener struct{ pending net.Conn }

func (l *singleListener) Accept() (net.Conn, error) {
	connection := l.pending
	if connection == nil {
		return nil, net.ErrClosed
	}
	l.pending = nil
	return connection, nil
}

func (*singleListener) Close() error   { return nil }
func (*singleListener) Addr() net.Addr { return &net.UnixAddr{} }
