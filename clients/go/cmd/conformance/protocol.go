package main

import (
	"context"
	"errors"
	"maps"
	"time"

	redlockd "redlockd/clients/go"
)

// millis is a duration in milliseconds, the unit of the driver protocol.
type millis int64

func (m millis) duration() time.Duration { return time.Duration(m) * time.Millisecond }

type command struct {
	Do          string   `json:"do"`
	ID          int      `json:"id"`
	Name        string   `json:"name"`
	TTL         millis   `json:"ttl"`
	Wait        millis   `json:"wait"`
	Owner       string   `json:"owner"`
	Shared      bool     `json:"shared"`
	And         []string `json:"and"`
	Subtree     bool     `json:"subtree"`
	Slots       int      `json:"slots"`
	AtMostEvery millis   `json:"at_most_every"`
	AtMostFor   millis   `json:"at_most_for"`
	Try         bool     `json:"try"`
	LockID      string   `json:"lock_id"`
	Notice      millis   `json:"notice"`
	Reason      string   `json:"reason"`
	Failed      bool     `json:"failed"`
	For         millis   `json:"for"`
	Rival       bool     `json:"rival"`
	Block       bool     `json:"block"`
	Reentrant   bool     `json:"reentrant"`
	Within      *int     `json:"within"`
	OnLoss      string   `json:"on_loss"`
	Inner       string   `json:"inner"`
	On          bool     `json:"on"`
	Counter     bool     `json:"counter"`

	BestEffortToken bool `json:"best_effort_token"`
}

func (c command) options() redlockd.Options {
	return redlockd.Options{
		TTL: c.TTL.duration(), Wait: c.Wait.duration(), Owner: c.Owner,
		Shared: c.Shared, And: c.And, Subtree: c.Subtree, Slots: c.Slots,
		AtMostEvery: c.AtMostEvery.duration(), AtMostFor: c.AtMostFor.duration(),
		Notice: c.Notice.duration(), Reason: c.Reason, Reentrant: c.Reentrant, BestEffortToken: c.BestEffortToken,
	}
}

// event holds the fields of one output line.
type event map[string]any

// tokenOf returns the value of an event's token field, which is null if the lease has none.
func tokenOf(lease *redlockd.Lease) any {
	if !lease.HasToken() {
		return nil
	}
	return lease.Token()
}

// fail emits the event that corresponds to an error.
func (d *driver) fail(id int, err error) {
	var contended *redlockd.Contended
	var lost *redlockd.Lost
	var unavailable *redlockd.Unavailable
	var notAllowed *redlockd.NotAllowed
	var invalid *redlockd.Invalid
	switch {
	case errors.As(err, &contended):
		more := event{
			"name": contended.Name, "owner": contended.Owner, "detail": err.Error(),
			"reason": contended.Reason, "hold_left": nil,
		}
		if contended.HoldLeft > 0 {
			more["hold_left"] = contended.HoldLeft.Milliseconds()
		}
		d.emit(id, "contended", more)
	case errors.As(err, &lost):
		d.emit(id, "not_held", event{"detail": lost.Detail})
	case errors.As(err, &unavailable):
		d.emit(id, "unavailable", event{"detail": unavailable.Detail})
	case errors.As(err, &notAllowed):
		d.emit(id, "not_allowed", event{"detail": notAllowed.Detail})
	case errors.As(err, &invalid):
		d.emit(id, "invalid", event{"detail": invalid.Detail})
	case errors.Is(err, context.Canceled):
		d.emit(id, "cancelled", nil)
	default:
		d.emit(id, "failed", event{"detail": err.Error()})
	}
}

func (d *driver) emit(id int, is string, more event) {
	line := event{"id": id, "is": is}
	maps.Copy(line, more)
	d.mu.Lock()
	defer d.mu.Unlock()
	// A write error means that the test has stopped reading.
	_ = d.output.Encode(line)
}
