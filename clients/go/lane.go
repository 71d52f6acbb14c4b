package redlockd

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxCallsInFlight limits the acquires of a lane, and separately its releases. More would only
	// queue at the proxy, where their timeouts are already running.
	maxCallsInFlight = 512
	// maxPrefixLanes bounds the routing prefixes that the client remembers for one proxy.
	maxPrefixLanes = 256
)

// permits is a semaphore that serves its waiters in order.
type permits chan struct{}

func (p permits) release() { <-p }

// lane holds the limits and the open batch for the lock names with one routing prefix. Lanes share
// neither, so a distant node group does not delay the calls to a near one.
type lane struct {
	prefix string
	// A call takes a permit of acquires or releases. Its request then takes one of connections.
	acquires, releases, connections permits
	// open is the batch that new calls join, or nil. The batcher's mutex guards it.
	open *callBatch
	// woken counts the calls of the latest finished batch that have not resumed. It is nil at first.
	woken atomic.Pointer[sync.WaitGroup]
}

func newLane(prefix string) *lane {
	return &lane{
		prefix: prefix, connections: make(permits, maxCallConns),
		acquires: make(permits, maxCallsInFlight), releases: make(permits, maxCallsInFlight),
	}
}

// laneFor returns the lane with the longest prefix that matches a lock name.
func (b *callBatcher) laneFor(name string) *lane {
	if strings.HasPrefix(name, "//") {
		// The prefix //eu/ also matches the path //eu itself.
		name += "/"
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	best := b.defaultLane
	for prefix, lane := range b.prefixLanes {
		if len(prefix) > len(best.prefix) && strings.HasPrefix(name, prefix) {
			best = lane
		}
	}
	return best
}

// addLanes gives each routing prefix its own lane.
func (b *callBatcher) addLanes(prefixes []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.prefixLanes == nil {
		b.prefixLanes = make(map[string]*lane)
	}
	for _, prefix := range prefixes {
		if b.prefixLanes[prefix] == nil && len(b.prefixLanes) < maxPrefixLanes {
			b.prefixLanes[prefix] = newLane(prefix)
		}
	}
}

// takePermit waits for a permit for as long as the proxy keeps responding. The error is an
// *Unavailable if ctx is done, or if the proxy has been silent for callTimeout.
func (p *proxy) takePermit(ctx context.Context, from permits) error {
	select {
	case from <- struct{}{}:
		return nil
	default:
	}
	// A timer in the select below would move the call to the end of the queue whenever it fires.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(callTimeout, func() {
		for ctx.Err() == nil && p.timeUntilSilent() > 0 {
			sleep(ctx, p.timeUntilSilent())
		}
		cancel()
	})
	defer watchdog.Stop()
	select {
	case from <- struct{}{}:
		return nil
	case <-ctx.Done():
		failed := p.unavailable("the request timed out behind other requests of this client")
		failed.hadNoEffect = true
		return failed
	}
}

// timeUntilSilent returns the time until the latest response in the calls pool is callTimeout old.
func (p *proxy) timeUntilSilent() time.Duration {
	return time.Duration(p.respondedAt.Load()) + callTimeout - p.clock.now()
}
