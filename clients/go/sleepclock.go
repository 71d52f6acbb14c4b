package redlockd

import (
	"sync"
	"time"
)

// minClockJump is the smallest jump that is not attributed to the resolution of the clocks.
const minClockJump = 50 * time.Millisecond

// sleepAwareClock adds the time for which the host was suspended to a monotonic clock that stops
// meanwhile, as on macOS. A suspension shows as a forward jump of the wall clock. Setting that clock
// forward counts as one too, which can only shorten a lease.
type sleepAwareClock struct {
	// sample reads the wall clock and then the monotonic clock. Both start at 0.
	sample func() (wall, monotonic time.Duration)

	mu sync.Mutex
	// wallLead is how far the wall clock was ahead after its last jump.
	wallLead  time.Duration
	suspended time.Duration
}

func (c *sleepAwareClock) now() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	wall, monotonic := c.sample()
	if wall-monotonic < c.wallLead-minClockJump {
		// A pause between the two readings resembles a backward jump.
		wall, monotonic = c.sample()
	}

	if jump := wall - monotonic - c.wallLead; jump.Abs() > minClockJump {
		c.wallLead += jump
		c.suspended += max(0, jump)
	}
	return monotonic + c.suspended
}
