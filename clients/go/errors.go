package redlockd

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Each of these values matches the error type of the same name in errors.Is. Use errors.As to read
// an error's fields.
var (
	ErrContended   = errors.New("redlockd: the lock is held")
	ErrLost        = errors.New("redlockd: the lease is lost")
	ErrUnavailable = errors.New("redlockd: unavailable")
	ErrNotAllowed  = errors.New("redlockd: not allowed")
	ErrInvalid     = errors.New("redlockd: invalid")
)

// Contended reports that another client still held the lock when the wait ended.
type Contended struct {
	// Name is the contended lock. For a multi-name request, it is the name that was unavailable.
	Name string
	// Owner is the holder's owner label, or empty if it is unknown.
	Owner string
	// RetryAfter is the time until the lock expires if its holder neither renews nor releases it.
	RetryAfter time.Duration
	// HoldLeft is the remaining time of a hold that blocks the lock, such as that of
	// [Options.AtMostEvery], or 0 if there is none.
	HoldLeft time.Duration
	// Reason is the reason that was given for the hold, or empty if there is none.
	Reason string

	// holdEnd is the wall-clock time at which the hold ends.
	holdEnd time.Time
	// isHeldByCopy is set if the holder is a copy of the request, which a gateway has sent twice.
	isHeldByCopy bool
}

// Is reports whether target is [ErrContended].
func (e *Contended) Is(target error) bool { return target == ErrContended }

func (e *Contended) Error() string {
	owner := "an unnamed client"
	if e.Owner != "" {
		owner = sanitize(e.Owner)
	}
	text := fmt.Sprintf("redlockd: %s is held by %s", sanitize(e.Name), owner)
	if !e.holdEnd.IsZero() {
		text += " until " + e.holdEnd.UTC().Format(time.RFC3339)
	}
	if e.Reason != "" {
		text += ": " + sanitize(e.Reason)
	}
	return text
}

// Lost reports that a lease ended before it was released. Another client may now hold the lock.
type Lost struct {
	// Name is the lock name. It is empty if [Client.Attach] found no lease.
	Name string
	// Detail is the reason that the lease was lost.
	Detail string
	// Left is the validity that remained when the loss was detected. The work must stop within this
	// time.
	Left time.Duration
}

// Is reports whether target is [ErrLost].
func (e *Lost) Is(target error) bool { return target == ErrLost }

func (e *Lost) Error() string {
	if e.Name == "" {
		return "redlockd: the lease is lost: " + e.Detail
	}
	return fmt.Sprintf("redlockd: the lease of %s is lost: %s", sanitize(e.Name), e.Detail)
}

// lossCause is the cause of a lost lease's context. It also matches context.Canceled, because
// packages such as net/http return the cause in place of that error.
type lossCause struct{ *Lost }

func (c lossCause) Unwrap() error        { return c.Lost }
func (c lossCause) Is(target error) bool { return target == context.Canceled }

// Unavailable reports that no proxy, or no quorum of nodes, responded in time. A retry may succeed.
type Unavailable struct {
	// Detail lists the last error from each proxy that was tried.
	Detail string

	retryAfter time.Duration
	// isTransportError is set if the connection failed, including one behind a load balancer.
	isTransportError bool
	// hadNoEffect is set if the request was never sent, or a capacity limit has rejected it.
	hadNoEffect bool
	// isProxyResponse is set if a proxy reported the error, so that the request's result is known.
	isProxyResponse bool
	// code is the error code that a proxy reported, or empty.
	code string
}

// Is reports whether target is [ErrUnavailable].
func (e *Unavailable) Is(target error) bool { return target == ErrUnavailable }

func (e *Unavailable) Error() string {
	return "redlockd: unavailable: " + e.Detail
}

// NotAllowed reports that the proxy could not authenticate the client, or that the client lacks a
// permission.
type NotAllowed struct {
	// Detail is the proxy's error message.
	Detail string
}

// Is reports whether target is [ErrNotAllowed].
func (e *NotAllowed) Is(target error) bool { return target == ErrNotAllowed }

func (e *NotAllowed) Error() string {
	return "redlockd: not allowed: " + e.Detail
}

// Invalid reports an invalid argument or setting. Retrying the same request will fail again.
type Invalid struct {
	// Detail describes the invalid value and what is allowed.
	Detail string

	// field is the request field that a proxy rejected, or empty.
	field string
	// mixedPrefixes lists, one per line, the routing prefixes of a batch that spans node groups.
	mixedPrefixes string
}

// Is reports whether target is [ErrInvalid].
func (e *Invalid) Is(target error) bool { return target == ErrInvalid }

func (e *Invalid) Error() string {
	return "redlockd: invalid: " + e.Detail
}
