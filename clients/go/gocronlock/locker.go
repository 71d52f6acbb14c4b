// Package gocronlock makes github.com/go-co-op/gocron/v2 schedulers on several hosts run each job
// only once. It does not import gocron.
//
// gocron skips a job without logging if its locker or elector returns an error. This package
// therefore writes every error to the standard logger, except that another scheduler has the job.
package gocronlock

import (
	"context"
	"errors"
	"fmt"
	"log"
	"sync"
	"time"

	redlockd "redlockd/clients/go"
)

const (
	// minDelayLimit is the delay of a grant that is accepted even if AtMostEvery is shorter.
	minDelayLimit = time.Second
	// defaultDelayLimit is the longest delay of a grant without AtMostEvery, which allows for a
	// failover.
	defaultDelayLimit = 5 * time.Second
)

var errStillRunning = errors.New("an earlier run has lost its lease and is still running")

// Lock has the same methods as gocron.Lock.
type Lock interface {
	Unlock(ctx context.Context) error
}

// Locker implements gocron.Locker. Each job runs under a lock with the job's name, and is skipped
// if another scheduler holds that lock.
type Locker[L Lock] struct {
	client  *redlockd.Client
	options redlockd.Options

	mu sync.Mutex
	// running holds the lock of the latest run of each running job.
	running map[string]*jobLock
}

// NewLocker returns a locker for gocron.WithDistributedLocker. The type argument must be
// gocron.Lock:
//
//	gocronlock.NewLocker[gocron.Lock](client, redlockd.Options{AtMostEvery: 59 * time.Minute})
//
// Set AtMostEvery to slightly less than the interval between runs. Without it, a host whose clock
// is behind can run a short job a second time. The period also applies after a job has failed,
// because gocron does not pass the job's result to the locker.
//
// A job is skipped if its lock arrives later than AtMostEvery, because another host may have run
// the same firing. This limit is at least 1 s, is 5 s without AtMostEvery, and excludes Wait.
//
// gocron cannot stop a job that loses its lease to a pause or an outage longer than the TTL. This
// locker skips the job until that run ends, but another host can start it after AtMostEvery. To
// prevent that, set HoldUntilReleased and AtMostFor, or make the job stop when the context from
// [Locker.Lease] is canceled. Shut the scheduler down before you close the client, which also ends
// the leases.
func NewLocker[L Lock](client *redlockd.Client, options redlockd.Options) *Locker[L] {
	if _, ok := Lock(&jobLock{}).(L); !ok {
		panic(fmt.Sprintf("gocronlock: the type argument of NewLocker must be gocron.Lock, not %T", *new(L)))
	}
	return &Locker[L]{client: client, options: options, running: make(map[string]*jobLock)}
}

// Lock acquires the lock for a job. gocron calls it before each run.
func (l *Locker[L]) Lock(ctx context.Context, key string) (L, error) {
	firedAt := time.Now()
	held, lease, err := l.client.Lock(ctx, key, l.options)
	if delay := time.Since(firedAt); err == nil && l.isLate(delay) {
		// If the release fails, the lock expires.
		_ = lease.ReleaseAtOnce()
		err = &redlockd.Unavailable{Detail: fmt.Sprintf(
			"the lock arrived after %v, so another host may have run this firing; raise AtMostEvery to allow a longer delay",
			delay.Round(time.Millisecond))}
	}
	if err == nil && l.isRunningWithoutLease(key) {
		_ = lease.ReleaseAtOnce()
		err = errStillRunning
	}
	if err != nil {
		if !errors.As(err, new(*redlockd.Contended)) && ctx.Err() == nil {
			log.Printf("gocronlock: skipping job %q: %v", key, err)
		}
		return *new(L), err
	}
	lock := &jobLock{held: held, lease: lease, firedAt: firedAt}
	lock.forget = func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.running[key] == lock {
			delete(l.running, key)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running[key] = lock
	return Lock(lock).(L), nil
}

// isRunningWithoutLease reports whether an earlier run should have excluded a new grant: it has
// neither ended nor reached AtMostFor.
func (l *Locker[L]) isRunningWithoutLease(key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	earlier, o := l.running[key], l.options
	return earlier != nil && !o.Shared && o.Slots <= 1 && !o.Reentrant &&
		(o.AtMostFor == 0 || time.Since(earlier.firedAt) < o.AtMostFor)
}

// isLate reports whether another host's AtMostEvery period may have ended during a grant's delay.
func (l *Locker[L]) isLate(delay time.Duration) bool {
	delay -= l.options.Wait
	if l.options.AtMostEvery == 0 {
		return delay >= defaultDelayLimit
	}
	return delay >= l.options.AtMostEvery && delay >= minDelayLimit
}

// Lease returns the lease of a running job, and a context that is canceled if the lease is lost.
// gocron cannot pass either to the job, so call Lease at the start of the job, with the job's name.
// ok is false if no job with that name is running under this locker.
func (l *Locker[L]) Lease(name string) (held context.Context, lease *redlockd.Lease, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	lock, ok := l.running[name]
	if !ok {
		return nil, nil, false
	}
	return lock.held, lock.lease, true
}

type jobLock struct {
	held    context.Context
	lease   *redlockd.Lease
	firedAt time.Time
	// forget removes the lock from its locker's running jobs.
	forget func()
}

// Unlock releases the lock after a job. It ignores the context, which may already be canceled.
func (j *jobLock) Unlock(context.Context) error {
	j.forget()
	err := j.lease.Release()
	if lost := j.lease.Err(); lost != nil {
		err = lost
	}
	if err != nil {
		log.Printf("gocronlock: after job %q: %v", j.lease.Name(), err)
	}
	return err
}
