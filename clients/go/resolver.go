package redlockd

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// refreshTimeout is how long a connection waits for a lookup before it uses the last answer.
	refreshTimeout = 100 * time.Millisecond
	// maxJoinAge is the age at which a pending lookup may be stuck, so that a new one starts.
	maxJoinAge = 500 * time.Millisecond
)

// resolver looks up the host names of a client's proxies. It keeps the last answer for each name, so
// that a renewal can open a connection while DNS is slow or down.
type resolver struct {
	// lookUpHost is the system's resolver. Tests replace it.
	lookUpHost func(ctx context.Context, host string) ([]string, error)
	// names lists the host names of all proxies.
	names     []string
	firstDial sync.Once

	mu sync.Mutex
	// pending has the latest lookup of each name until it ends, and answered the latest that succeeded.
	pending, answered map[string]*lookup
}

// lookup is one DNS lookup, which concurrent connections share.
type lookup struct {
	started time.Time
	// done is closed once ips and err are set.
	done chan struct{}
	ips  []string
	err  error
}

func newResolver(addresses []address) *resolver {
	r := &resolver{
		lookUpHost: func(ctx context.Context, host string) ([]string, error) {
			return net.DefaultResolver.LookupHost(ctx, host)
		},
		pending: make(map[string]*lookup), answered: make(map[string]*lookup),
	}
	for _, at := range addresses {
		if at.host != "" && !isIP(at.host) {
			r.names = append(r.names, at.host)
		}
	}
	return r
}

func isIP(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil
}

// lookUpAllOnce starts a lookup of every proxy on its first call, so that a failover finds an answer.
func (r *resolver) lookUpAllOnce() {
	r.firstDial.Do(func() {
		for _, name := range r.names {
			r.start(name)
		}
	})
}

// resolve returns the IP addresses of a host. It returns the last answer if the lookup fails or takes
// longer than refreshTimeout.
func (r *resolver) resolve(ctx context.Context, host string) ([]string, error) {
	if isIP(host) {
		return []string{host}, nil
	}

	current := r.start(host)
	refresh := time.NewTicker(refreshTimeout)
	defer refresh.Stop()
	for {
		select {
		case <-current.done:
			if ips := r.lastAnswer(host); ips != nil {
				return ips, nil
			}
			return nil, fmt.Errorf("the DNS lookup failed: %w", current.err)
		case <-refresh.C:
			if ips := r.lastAnswer(host); ips != nil {
				return ips, nil
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// start joins a recent lookup of a name, or starts one. A lookup outlives the connections that wait
// for it, because a slow answer still serves later ones.
func (r *resolver) start(name string) *lookup {
	r.mu.Lock()
	defer r.mu.Unlock()
	if latest := r.pending[name]; latest != nil && time.Since(latest.started) < maxJoinAge {
		return latest
	}

	current := &lookup{started: time.Now(), done: make(chan struct{})}
	r.pending[name] = current
	go func() {
		current.ips, current.err = r.lookUpHost(context.Background(), name)
		r.finish(name, current)
	}()
	return current
}

func (r *resolver) finish(name string, ended *lookup) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pending[name] == ended {
		delete(r.pending, name)
	}
	// A slow answer must not replace that of a later lookup.
	if last := r.answered[name]; ended.err == nil && (last == nil || !ended.started.Before(last.started)) {
		r.answered[name] = ended
	}
	close(ended.done)
}

// lastAnswer returns nil if no lookup of the name has succeeded.
func (r *resolver) lastAnswer(name string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if last := r.answered[name]; last != nil {
		return last.ips
	}
	return nil
}

// awaitsFirstAnswer reports whether every connection to a host is waiting for DNS.
func (r *resolver) awaitsFirstAnswer(host string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.pending[host] != nil && r.answered[host] == nil
}
