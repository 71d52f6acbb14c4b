package redlockd

import (
	"net/http"

	"redlockd/clients/go/internal/testhook"
)

func init() {
	testhook.Connect = func(client any, transport http.RoundTripper) func(string) {
		c := client.(*Client)
		c.skipsRetries = true
		// The test double has no CallBatch, and no connections to save.
		c.first.Load().batcher.disabledUntil = never
		for _, pool := range c.first.Load().pools() {
			pool.RegisterProtocol("http", transport)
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
		if at := now(); *h.lockID == lockID && h.checkHeld(at) {
			h.end = at
			h.markLost("the test simulated a loss")
			h.reschedule()
		}
		h.mu.Unlock()
	}
}
