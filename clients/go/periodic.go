package redlockd

import (
	"reflect"
	"runtime"
	"time"
)

// runPeriodicWork runs work that Close waits for, because its result decides about the lock's period.
// The work must release the lock.
func (c *Client) runPeriodicWork(lock *heldLock, period time.Duration, work func() error) error {
	c.mu.Lock()
	c.periodicWork[lock] = saturatingAdd(c.clock.now(), period)
	c.mu.Unlock()

	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.periodicWork, lock)
	}()
	return work()
}

// awaitPeriodicWork waits until the periodic work of a closed client has released its locks.
func (c *Client) awaitPeriodicWork() {
	if isInPeriodicWork() {
		return
	}

	deadlines := make(map[*heldLock]time.Duration)
	c.mu.Lock()
	for lock, periodEnd := range c.periodicWork {
		deadlines[lock] = min(periodEnd, c.closedAt+retryTimeout)
	}
	c.mu.Unlock()

	for lock, deadline := range deadlines {
		lock.awaitRelease(deadline)
	}
}

// isInPeriodicWork reports whether runPeriodicWork is among the 256 nearest callers. Only the stack
// shows this, because Close takes no context and goroutines have no identity.
func isInPeriodicWork() bool {
	name := runtime.FuncForPC(reflect.ValueOf((*Client).runPeriodicWork).Pointer()).Name()
	var callers [256]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	for {
		frame, hasMore := frames.Next()
		if frame.Function == name || !hasMore {
			return frame.Function == name
		}
	}
}
