package redlockd

import "time"

// Close shuts the client down. Call it before the program exits, so that pending releases and
// canceled requests complete.
//
// Close first marks every held lease as lost, which cancels its context. It waits up to
// [Options.Notice] for each holder to release its lease, and up to 10 s for those releases. Any
// other lock stays held until its holder releases it or its TTL expires, because the work may still
// be running. Running Lock and Lead calls end, and later ones fail with an *Unavailable.
//
// Close also waits up to 10 s for calls of [Client.Do] in their [Options.AtMostEvery] period, because
// work that fails must end its period before the program exits. It does not if such work calls it.
func (c *Client) Close() {
	c.closeOnce.Do(c.shutDown)
	c.awaitPeriodicWork()
}

func (c *Client) shutDown() {
	c.mu.Lock()
	c.isClosed = true
	c.closedAt = c.clock.now()
	leases := c.ticks.leases()
	for _, lease := range leases {
		lease.signalClose()
	}
	c.mu.Unlock()
	c.cancelOpen()
	acquireTimeout := time.AfterFunc(callTimeout, c.cancelAcquires)
	defer acquireTimeout.Stop()

	for _, lease := range leases {
		lease.awaitRelease(c.closedAt + lease.notice)
	}
	// renewLoop runs until it has started the releases for AtMostFor that were already signaled.
	c.wakeRenewer()
	c.renewer.Wait()
	c.mu.Lock()
	c.isStopped = true
	c.mu.Unlock()
	releaseTimeout := time.AfterFunc(retryTimeout, c.cancelCalls)
	defer releaseTimeout.Stop()
	c.work.Wait()
	c.cancelCalls()
	c.closeIdle()
}

// signalClose marks a held lease as lost. It requires the client's mutex to be held.
func (h *heldLock) signalClose() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.checkHeld(h.client.clock.now()) {
		h.markLost("the client was closed")
	}
	h.reschedule()
}

// awaitRelease waits until the lock's release has finished or the deadline has passed.
func (h *heldLock) awaitRelease(deadline time.Duration) {
	timeout := time.NewTimer(deadline - h.client.clock.now())
	defer timeout.Stop()
	select {
	case <-h.released:
	case <-timeout.C:
	}
}

// closeIdle closes the idle connections to all proxies.
func (c *Client) closeIdle() {
	first := c.first.Load()
	first.closeIdle()
	for other := first.next; other != first; other = other.next {
		other.closeIdle()
	}
}

// enter registers a call that Close waits for. It returns false if the client is closed. Otherwise
// the caller must call c.work.Done.
func (c *Client) enter() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.isClosed {
		c.work.Add(1)
	}
	return !c.isClosed
}

// run starts a goroutine that Close waits for. The caller must be one that Close waits for too, or
// hold c.mu and have checked c.isStopped.
func (c *Client) run(task func()) {
	c.work.Go(task)
}

func errClosed() error {
	return &Unavailable{Detail: "the client was closed"}
}
