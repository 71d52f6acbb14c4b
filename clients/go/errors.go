package redlockd

import (
	"fmt"
	"time"
)

// Contended says that another caller holds the lock, and the wait is over.
type Contended struct {
	// Name is what the other caller has: of several names, the one that is in the way.
	Name string
	// Owner is the label of the caller that holds it; empty if none is known.
	Owner string
	// RetryAfter is when the lock may be free at the earliest, if its holder does nothing.
	RetryAfter time.Duration
}

func (e *Contended) Error() string {
	owner := "a caller without a label"
	if e.Owner != "" {
		owner = visible(e.Owner)
	}
	return fmt.Sprintf("redlockd: %s is held by %s", visible(e.Name), owner)
}

// Lost says that a lease ended before it was released. Another caller may have the lock by now.
type Lost struct {
	// Name is what was locked.
	Name string
	// Detail says why it is lost.
	Detail string
	// Left is the time that there was to stop, when that was found out.
	Left time.Duration
}

func (e *Lost) Error() string {
	return fmt.Sprintf("redlockd: the lease of %s is lost: %s", visible(e.Name), e.Detail)
}

// Unavailable says that no proxy, or no quorum of the nodes, answered in time. Another try may help.
type Unavailable struct {
	// Detail says what became of each proxy that was asked.
	Detail string

	retryAfter time.Duration
	// isSilent: there was no answer at all.
	isSilent bool
}

func (e *Unavailable) Error() string {
	return "redlockd: unavailable: " + e.Detail
}

// NotAllowed says that the proxy does not know this caller, or that it lacks a right.
type NotAllowed struct {
	// Detail is what the proxy says of it.
	Detail string
}

func (e *NotAllowed) Error() string {
	return "redlockd: not allowed: " + e.Detail
}

// Invalid says that a value is out of its bounds. The same one will be refused again.
type Invalid struct {
	// Detail names the value and its bounds.
	Detail string
}

func (e *Invalid) Error() string {
	return "redlockd: invalid: " + e.Detail
}
