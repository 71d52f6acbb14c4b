//go:build !go1.20

package redlockd

import "context"

// withCancelCause ignores the cause, which Go 1.19 cannot store.
func withCancelCause(parent context.Context) (context.Context, func(cause error)) {
	ctx, cancel := context.WithCancel(parent)
	return ctx, func(error) { cancel() }
}
