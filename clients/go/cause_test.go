package redlockd_test

import (
	"context"
	"errors"
	"testing"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/redlockdtest"
)

func TestCauseDistinguishesALossFromARelease(t *testing.T) {
	service := redlockdtest.New(t)
	p := pair{T: t, client: service.Client()}
	released, lease := p.lock(background, "a", options{})
	p.succeeds(lease.Release())
	if cause := context.Cause(released); cause != context.Canceled {
		t.Errorf("the cause after a release is %v", cause)
	}

	lost, lease := p.lock(background, "a", options{})
	service.Lose("a")
	cause := context.Cause(lost)
	if expectError[*redlockd.Lost](p, cause) != lease.Err() || !errors.Is(cause, redlockd.ErrLost) {
		t.Errorf("the cause after a loss is %v", cause)
	}
	if lost.Err() != context.Canceled || !errors.Is(cause, context.Canceled) {
		t.Error("a loss does not count as a cancellation")
	}
	expectError[*redlockd.Lost](p, lease.ReleaseContext(lost))
}
