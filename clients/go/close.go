package redlockd

import "time"

// Close shuts the client down. Call it before the program exits, so that pending releases and
// canceled requests complete.
//
// Close first marks every held lease as lost, which cancels its context. It releases each lock once
// its holder does or its [Options.Notice] has passed, and waits up to 10 s for the releases.
// Running Lock and Lead calls end, and later ones fail with an *Unavailable.
func (c *Client) Close() { c.closeOnce.Do(c.shutDown) }

func (c *Client) shutDown() {
	c.mu.Lock()
	c.isClosed = true
	for _, lease := range c.ticks.leases() {
		lease.releaseAfterNotice("the client was closed")
	}
	c.mu.Unlock()
	c.cancelOpen()
	acquireTimeout := time.AfterFunc(callTimeout, c.cancelAcquires)
	defer acquireTimeout.Stop()

	// renewLoop runs until the release of every lease has started.
	c.wakeRenewer()
	c.renewer.Wait()
	c.mu.Lock()
	c.isStopped = true
	c.mu.Unlock()
	releaseTimeout := time.AfterFunc(retryTimeout, c.cancelCalls)
	defer releaseTimeout.Stop()
	c.work.Wait()
	c.cancelCalls()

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
	c.work.Add(1)
	go func() {
		defer c.work.Done()
		task()
	}()
}

func errClosed() error {
	return &Unavailable{Detail: "the client was closed"}
}
