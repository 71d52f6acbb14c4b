package redlockd

import (
	"net/http"
	"time"

	"redlockd/clients/go/internal/testhook"
)

func init() {
	testhook.Connect = func(client any, transport http.RoundTripper) func(string) {
		c := client.(*Client)
		c.skipsRetries = true
		proxy := c.first.Load()

		// The test double reads package time. The origin is in the past, because 0 is an unset time.
		c.clock = leaseClock{origin: time.Now().Add(-time.Hour)}
		proxy.clock = c.clock
		proxy.batcher.clock = c.clock

		// The test double has no CallBatch, and no connections to save.
		proxy.batcher.disabledUntil = never
		for _, pool := range proxy.pools() {
			pool.substitute = transport
		}
		return c.simulateLoss
	}
}

// simulateLoss marks the lease with this lock ID as lost, if the client holds it.
func (c *Client) simulateLoss(lockID string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range c.ticks.leases() {
		h.mu.Lock()
		if at := c.clock.now(); *h.lockID == lockID && h.checkHeld(at) {
			h.end = at
			h.markLost("the test simulated a loss")
			h.reschedule()
		}
		h.mu.Unlock()
	}
}
