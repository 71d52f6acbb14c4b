package gocronlock

import (
	"context"
	"errors"
	"log"
	"sync"
	"time"

	redlockd "redlockd/clients/go"
)

var (
	errNotLeader = errors.New("gocronlock: this scheduler is not the leader")
	errNoLeader  = errors.New("gocronlock: no scheduler is the leader yet")
	errLate      = errors.New("gocronlock: the job fired before this scheduler became the leader")
)

// Elector implements gocron.Elector. Of all schedulers that use the same lock name, only the leader
// runs jobs. Another scheduler takes over if the leader stops.
type Elector struct {
	client *redlockd.Client
	name   string
	resign context.CancelFunc
	ended  chan struct{}

	mu    sync.Mutex
	held  context.Context
	lease *redlockd.Lease
	err   error
}

// NewElector returns an elector for gocron.WithDistributedElector. It takes part in the election
// until it is closed.
func NewElector(client *redlockd.Client, name string, options redlockd.Options) *Elector {
	ctx, resign := context.WithCancel(context.Background())
	e := &Elector{client: client, name: name, resign: resign, ended: make(chan struct{}), err: errNotLeader}
	go func() {
		defer close(e.ended)
		err := client.Lead(ctx, name, options, func(held context.Context, lease *redlockd.Lease) error {
			e.set(held, lease, errNotLeader)
			<-held.Done()
			if lost, ok := errors.AsType[*redlockd.Lost](lease.Err()); ok {
				log.Printf("gocronlock: no longer the leader: %v", lost)
				// Returning releases the lock, so first give running jobs the remaining time to stop.
				stopping, cancel := context.WithTimeout(ctx, lost.Left)
				defer cancel()
				<-stopping.Done()
			}
			return nil
		})
		e.set(ctx, nil, err)
	}()
	return e
}

func (e *Elector) set(held context.Context, lease *redlockd.Lease, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.held, e.lease, e.err = held, lease, err
}

// Lease returns the leader's lease, and a context that is canceled if that lease is lost or the
// elector is closed. gocron cannot stop a running job, so a long job must call Lease at its start
// and stop when the context is canceled. ok is false if this scheduler is not the leader.
func (e *Elector) Lease() (held context.Context, lease *redlockd.Lease, ok bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.lease == nil || !e.lease.IsValid() {
		return nil, nil, false
	}
	return e.held, e.lease, true
}

// IsLeader returns nil if this scheduler is the leader. gocron calls it before each job.
func (e *Elector) IsLeader(ctx context.Context) error {
	err := e.state()
	if err == errNotLeader {
		firedAt := time.Now()
		// The election retries forever, so only this lookup reveals a wrong address or an outage.
		switch _, isLed, lookupErr := e.client.Leader(ctx, e.name); {
		case e.state() != errNotLeader:
			// After a slow lookup, the previous leader may have run this firing.
			if err = e.state(); err == nil && time.Since(firedAt) >= minDelayLimit {
				err = errLate
			}
		case errors.As(lookupErr, new(*redlockd.Unavailable)):
			err = lookupErr
		case lookupErr == nil && !isLed:
			err = errNoLeader
		}
	}
	if err != nil && err != errNotLeader && !errors.Is(err, context.Canceled) {
		log.Printf("gocronlock: skipping a job in election %q: %v", e.name, err)
	}
	return err
}

// state returns nil while this scheduler is the leader, errNotLeader while it waits, and the
// election's error after that has ended.
func (e *Elector) state() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.lease != nil && e.lease.IsValid() {
		return nil
	}
	return e.err
}

// Close leaves the election and waits for the lock to be released. Shut the scheduler down first,
// so that no job is still running when another scheduler takes over.
func (e *Elector) Close() {
	e.resign()
	<-e.ended
}
