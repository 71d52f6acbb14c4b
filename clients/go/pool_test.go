package redlockd

import (
	"context"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"time"
)

// Tests of a client behind one load balancer address, on a virtual clock.

// connectsNever is a dial that gets no reply.
func connectsNever() (net.Conn, error) {
	time.Sleep(30 * time.Second)
	return nil, context.DeadlineExceeded
}

// connectsToNothing is a dial whose connection discards all requests.
func connectsToNothing() (net.Conn, error) {
	near, far := net.Pipe()
	go func() { _, _ = io.Copy(io.Discard, far) }()
	return near, nil
}

// waitsForNodes responds like a proxy whose nodes hang for longer than the client waits.
func waitsForNodes(w http.ResponseWriter, r *http.Request) {
	timeout, err := time.ParseDuration(r.Header.Get("Connect-Timeout-Ms") + "ms")
	if err != nil {
		hangs(w, r)
		return
	}
	delayed(timeout, respondWith(http.StatusGatewayTimeout, `{"code": "deadline_exceeded"}`))(w, r)
}

// redirectNewConnections leaves the client with one address, at which every connection of a pool
// except the first comes from dial.
func redirectNewConnections(client *Client, dial func() (net.Conn, error)) {
	only := client.first.Load()
	only.next = only
	for _, pool := range only.pools() {
		var dials atomic.Int32
		direct := pool.DialContext
		pool.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			if dials.Add(1) == 1 {
				return direct(ctx, network, address)
			}
			return dial()
		}
	}
}

func TestLeaseSurvivesOnItsOpenConnectionIfNewOnesFail(t *testing.T) {
	dials := map[string]func() (net.Conn, error){
		"dropped": connectsNever,
		"silent":  connectsToNothing,
		"refused": func() (net.Conn, error) { return nil, net.ErrClosed },
	}
	for fault, dial := range dials {
		for nodes, outage := range map[string]http.HandlerFunc{"down": noQuorum, "hung": waitsForNodes} {
			t.Run(fault+" with nodes "+nodes, func(t *testing.T) {
				simulate(t, func(t *testing.T, client *Client, proxy, _ *mock) {
					redirectNewConnections(client, dial)
					_, lease := mustLock(t, client, Options{})

					runUntil(4 * time.Second)
					proxy.on("Renew", outage)
					runUntil(9 * time.Second)
					proxy.on("Renew", nil)
					runUntil(40 * time.Second)

					expectEqual(t, "loss", lease.Err(), nil)
					expectEqual(t, "release error", lease.Release(), nil)
				})
			})
		}
	}
}

func TestAcquireLeavesAProxyWhoseNodesHang(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, faulty, healthy *mock) {
		toHealthy := client.first.Load().next.calls.DialContext
		redirectNewConnections(client, func() (net.Conn, error) { return toHealthy(context.Background(), "", "") })
		faulty.on("Acquire", waitsForNodes)

		mustLock(t, client, Options{})

		expectEqual(t, "attempts at the faulty proxy", len(faulty.requests("Acquire")), 1)
		expectEqual(t, "attempts at the healthy proxy", len(healthy.requests("Acquire")), 1)
	})
}
