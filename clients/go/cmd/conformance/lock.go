package main

import (
	"context"
	"errors"

	redlockd "redlockd/clients/go"
)

var errWorkFailed = errors.New("the work failed")

// holder is the lease of a lock or attach command.
type holder struct {
	held    context.Context
	lease   *redlockd.Lease
	isRival bool
	// result receives the value that the work of a block returns. It is nil outside a block.
	result chan error
	// watched is closed once no lost event can follow.
	watched chan struct{}
}

// endBlock makes the work of a block return. It reports false if the lease has no block.
func (h *holder) endBlock(result error) bool {
	select {
	case h.result <- result:
	default:
	}
	return h.result != nil
}

// obtain returns the lease for a lock or attach command, or no lease if a try finds the lock held.
func obtain(ctx context.Context, client *redlockd.Client, c command) (context.Context, *redlockd.Lease, error) {
	switch {
	case c.Do == "attach":
		return client.Attach(ctx, c.LockID, c.options())
	case c.Try:
		held, lease, _, err := client.TryLock(ctx, c.Name, c.options())
		return held, lease, err
	}
	return client.Lock(ctx, c.Name, c.options())
}

func (d *driver) lock(ctx context.Context, client *redlockd.Client, c command) {
	held, lease, err := obtain(ctx, client, c)
	switch {
	case err != nil:
		d.fail(c.ID, err)
	case lease == nil:
		d.emit(c.ID, "busy", nil)
	default:
		if err := d.hold(ctx, c, &holder{held: held, lease: lease}); err != nil {
			_ = lease.Release()
			d.fail(c.ID, err)
		}
	}
}

func (d *driver) lockInBlock(ctx context.Context, client *redlockd.Client, c command) {
	err := client.Do(ctx, c.Name, c.options(), func(held context.Context, lease *redlockd.Lease) error {
		return d.hold(ctx, c, &holder{held: held, lease: lease, result: make(chan error, 1)})
	})
	if err != nil && err != errWorkFailed {
		d.fail(c.ID, err)
		return
	}
	d.emit(c.ID, "released", nil)
}

// hold emits the held and lost events of a lease. In a block, it returns the work's result after
// the release command. It returns ctx.Err() if the command was canceled before the held event.
func (d *driver) hold(ctx context.Context, c command, h *holder) error {
	h.isRival, h.watched = c.Rival, make(chan struct{})
	if err := d.storeHolder(ctx, c.ID, h); err != nil {
		return err
	}
	d.emit(c.ID, "held", event{"token": tokenOf(h.lease), "slot": h.lease.Slot()})
	select {
	case err := <-h.result:
		close(h.watched)
		return err
	case <-h.held.Done():
	}
	if lost, ok := errors.AsType[*redlockd.Lost](h.lease.Err()); ok {
		d.emit(c.ID, "lost", event{"detail": lost.Detail, "valid_for": lost.Left.Milliseconds()})
	}
	close(h.watched)
	if h.result == nil {
		return nil
	}
	return <-h.result
}

// useLease runs a release, downgrade or detach command.
func (d *driver) useLease(c command) {
	h := d.holder(c.ID)
	if h == nil {
		d.emit(c.ID, "not_held", nil)
		return
	}
	var err, result error
	if c.Failed {
		result = errWorkFailed
	}
	is, more := "released", event{}
	switch {
	case c.Do == "downgrade":
		is, err = "downgraded", h.lease.Downgrade(context.Background())
	case c.Do == "detach":
		is = "detached"
		more["lock_id"], err = h.lease.Detach()
	case h.endBlock(result):
		return
	case c.Failed:
		err = h.lease.ReleaseAtOnce()
	default:
		err = h.lease.Release()
	}
	if err != nil {
		d.fail(c.ID, err)
		return
	}
	d.emit(c.ID, is, more)
}

func (d *driver) forceRelease(client *redlockd.Client, c command) {
	wasHeld, err := client.ForceRelease(context.Background(), c.Name)
	if err != nil {
		d.fail(c.ID, err)
		return
	}
	d.emit(c.ID, "forced", event{"was_held": wasHeld})
}

// storeHolder records a lease, after which its command can no longer be canceled. It returns
// ctx.Err() if the command has already been canceled.
func (d *driver) storeHolder(ctx context.Context, id int, h *holder) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	d.holders[id] = h
	delete(d.cancels, id)
	return nil
}

func (d *driver) holder(id int) *holder {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.holders[id]
}

func (d *driver) allHolders() []*holder {
	d.mu.Lock()
	defer d.mu.Unlock()
	holders := make([]*holder, 0, len(d.holders))
	for _, h := range d.holders {
		holders = append(holders, h)
	}
	return holders
}
