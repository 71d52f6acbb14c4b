package redlockd

import (
	"context"
	"net"
	"net/http"
	"sync"
	"time"
)

// reconnectInterval is the least time between two replacements of a pool's connections. It limits
// the new connections while no proxy has a quorum.
const reconnectInterval = time.Second

// connectionPool holds the connections for one kind of request to one address.
//
// The address may be that of a load balancer, where only a new connection reaches another proxy. A
// timeout or an unavailable response therefore makes the open connections suspect. They are closed
// only once a new one works, because a load balancer without a ready proxy accepts none.
type connectionPool struct {
	// Transport has the first connections, and the settings of all later ones.
	*http.Transport
	// substitute replaces the network in the test double.
	substitute http.RoundTripper

	mu      sync.Mutex
	current *http.Transport
	// fallback is the replaced transport until current has its first result, and otherwise nil.
	fallback   *http.Transport
	isSuspect  bool
	replacedAt time.Time
}

func newPool(at address, credentials *credentials, connections int) *connectionPool {
	transport := &http.Transport{
		DialTLSContext:  credentials.dial,
		MaxConnsPerHost: connections,
		// With a lower idle limit, concurrent callers would keep closing and opening connections.
		MaxIdleConnsPerHost:    connections,
		IdleConnTimeout:        time.Minute,
		MaxResponseHeaderBytes: 64 << 10,
		DisableCompression:     true,
	}
	if at.socket != "" {
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", at.socket)
		}
	}
	return &connectionPool{Transport: transport, current: transport}
}

// RoundTrip implements http.RoundTripper.
func (p *connectionPool) RoundTrip(request *http.Request) (*http.Response, error) {
	if p.substitute != nil {
		return p.substitute.RoundTrip(request)
	}

	transport, isNew := p.selectTransport()
	response, err := transport.RoundTrip(request)
	if isNew && (err == nil || request.Context().Err() == nil) {
		p.finishReplacement(transport, err == nil)
	}
	return response, err
}

// selectTransport returns the transport for a request. isNew is set if it has had no result yet.
func (p *connectionPool) selectTransport() (transport *http.Transport, isNew bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isSuspect && time.Since(p.replacedAt) >= reconnectInterval {
		// A transport without a result has no idle connections, so it needs no replacement.
		if p.fallback == nil {
			p.fallback = p.current
			p.current = p.Clone()
		}
		p.isSuspect = false
		p.replacedAt = time.Now()
	}
	return p.current, p.fallback != nil
}

// finishReplacement keeps a new transport if it has responded, and otherwise returns to the old one.
func (p *connectionPool) finishReplacement(transport *http.Transport, hasResponded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if transport != p.current || p.fallback == nil {
		return
	}

	unused := p.fallback
	if !hasResponded {
		unused = p.current
		p.current = p.fallback
	}
	p.fallback = nil
	p.isSuspect = false
	// This also closes the connections that become idle later.
	unused.CloseIdleConnections()
}

func (p *connectionPool) markSuspect() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isSuspect = true
}

// checkUnavailable marks the connections as suspect if err is an unavailable response.
func (p *connectionPool) checkUnavailable(err error) {
	if failed, ok := err.(*Unavailable); ok && failed.code == "unavailable" {
		p.markSuspect()
	}
}

func (p *connectionPool) closeIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.current.CloseIdleConnections()
	if p.fallback != nil {
		p.fallback.CloseIdleConnections()
	}
}
