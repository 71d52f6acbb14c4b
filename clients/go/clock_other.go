//go:build !linux

package redlockd

import (
	"runtime"
	"time"
)

var (
	began       = time.Now()
	systemClock = sleepAwareClock{sample: func() (wall, monotonic time.Duration) {
		at := time.Now()
		return at.Round(0).Sub(began), at.Sub(began)
	}}
)

func systemNow() time.Duration {
	if runtime.GOOS == "windows" {
		// There, the monotonic clock keeps running while the host is suspended.
		return time.Since(began)
	}
	return systemClock.now()
}
