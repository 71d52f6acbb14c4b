package redlockd

import (
	"testing"
	"time"
)

func TestClockCountsSleepButNoBackwardStepOrPause(t *testing.T) {
	var wall, monotonic, pause time.Duration
	clock := sleepAwareClock{sample: func() (time.Duration, time.Duration) {
		wallBeforePause := wall
		wall += pause
		monotonic += pause
		pause = 0
		return wallBeforePause, monotonic
	}}

	for _, step := range []struct {
		name                         string
		wall, monotonic, pause, want time.Duration
	}{
		{name: "running", wall: time.Second, monotonic: time.Second, want: time.Second},
		{name: "sleep", wall: time.Hour, want: time.Hour},
		{name: "backward step", wall: -24 * time.Hour},
		{name: "sleep after the step", wall: time.Minute, want: time.Minute},
		{name: "pause between the readings", pause: time.Second, want: time.Second},
	} {
		want := clock.now() + step.want
		wall += step.wall
		monotonic += step.monotonic
		pause = step.pause

		for reading := 1; reading <= 2; reading++ {
			if got := clock.now(); got != want {
				t.Errorf("%s: reading %d is %v, want %v", step.name, reading, got, want)
			}
		}
	}
}
