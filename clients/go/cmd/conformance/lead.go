package main

import (
	"context"
	"errors"

	redlockd "redlockd/clients/go"
)

func (d *driver) lead(ctx context.Context, client *redlockd.Client, c command) {
	var workErr error
	err := client.Lead(ctx, c.Name, c.options(), func(ctx context.Context, lease *redlockd.Lease) error {
		term := func(ctx context.Context, _ *redlockd.Lease) error {
			d.emit(c.ID, "leads", event{"token": tokenOf(lease)})
			<-ctx.Done()
			d.emit(c.ID, "follows", nil)
			if c.OnLoss == "error" && lease.Err() != nil {
				return errWorkFailed
			}
			return nil
		}
		if c.Inner == "" {
			workErr = term(ctx, lease)
		} else {
			workErr = client.Do(ctx, c.Inner, redlockd.Options{TTL: c.TTL.duration()}, term)
		}
		return workErr
	})
	if err == workErr && !errors.Is(err, context.Canceled) {
		d.emit(c.ID, "failed", event{"detail": err.Error()})
		return
	}
	d.fail(c.ID, err)
}

func (d *driver) leader(client *redlockd.Client, c command) {
	owner, isLed, err := client.Leader(context.Background(), c.Name)
	switch {
	case err != nil:
		d.fail(c.ID, err)
	case isLed:
		d.emit(c.ID, "leader", event{"owner": owner})
	default:
		d.emit(c.ID, "leader", event{"owner": nil})
	}
}
