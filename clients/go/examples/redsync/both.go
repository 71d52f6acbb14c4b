// Package both is the middle stage of a move from redsync, in which a worker takes both locks.
package both

import (
	"context"
	"errors"
	"time"

	"github.com/go-redsync/redsync/v4"

	redlockd "redlockd/clients/go"
)

// Do runs work under a mutex and under redlockd's lock with the same name. The time spent on the
// mutex counts towards wait. Work that outlasts the mutex's expiry must still extend the mutex.
func Do(ctx context.Context, mutex *redsync.Mutex, client *redlockd.Client, wait time.Duration, work func(context.Context) error) error {
	started := time.Now()
	if err := mutex.LockContext(ctx); err != nil {
		return err
	}
	defer mutex.Unlock()

	options := redlockd.Options{Wait: max(0, wait-time.Since(started))}
	return client.Do(ctx, mutex.Name(), options, func(ctx context.Context, _ *redlockd.Lease) error {
		// The mutex may have expired during the wait for the second lock.
		if isHeld, err := mutex.ExtendContext(ctx); !isHeld {
			return errors.Join(redsync.ErrExtendFailed, err)
		}
		return work(ctx)
	})
}
