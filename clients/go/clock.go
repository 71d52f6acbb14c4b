package redlockd

import (
	"math"
	"time"
)

// Times in this package are durations on the lease clock, which keeps running while the host is
// suspended.

// never is a time that the lease clock does not reach.
const never time.Duration = math.MaxInt64

// now reads the system's lease clock. Tests replace it with a virtual clock.
var now = systemNow

// leaseClock is the lease clock of one client. The zero value is that of the system.
type leaseClock struct {
	// origin, if set, makes the clock follow package time, which testing/synctest can simulate.
	origin time.Time
}

func (c leaseClock) now() time.Duration {
	if c.origin.IsZero() {
		return now()
	}
	return time.Since(c.origin)
}

// saturatingAdd returns at + d, or the maximum duration if the sum would overflow.
func saturatingAdd(at, d time.Duration) time.Duration {
	if d > math.MaxInt64-at {
		return math.MaxInt64
	}
	return at + d
}
