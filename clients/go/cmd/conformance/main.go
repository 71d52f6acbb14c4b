// Command conformance is the driver for the cross-language conformance tests. Its protocol is
// described in clients/README.md.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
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
}

func (c command) options() redlockd.Options {
	return redlockd.Options{
		TTL: c.TTL.duration(), Wait: c.Wait.duration(), Owner: c.Owner,
		Shared: c.Shared, And: c.And, Subtree: c.Subtree, Slots: c.Slots,
		AtMostEvery: c.AtMostEvery.duration(), AtMostFor: c.AtMostFor.duration(),
		Notice: c.Notice.duration(), Reason: c.Reason,
	}
}

// event holds the fields of one output line.
type event map[string]interface{}

// driver runs commands and tracks their leases and cancel functions by command ID.
type driver struct {
	client *redlockd.Client
	output *json.Encoder

	mu      sync.Mutex
	leases  map[int]*redlockd.Lease
	cancels map[int]context.CancelFunc
	// watchers has one channel per lease, which is closed after its last event.
	watchers []chan struct{}
	work     sync.WaitGroup
}

func main() {
	client, err := redlockd.FromEnv()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	defer client.Close()
	if err := runDriver(client, os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
}

// runDriver runs commands until the input ends, then cancels all requests and releases all leases.
func runDriver(client *redlockd.Client, input io.Reader, output io.Writer) error {
	d := &driver{
		client: client, output: json.NewEncoder(output),
		leases: make(map[int]*redlockd.Lease), cancels: make(map[int]context.CancelFunc),
	}
	defer d.shutdown()
	return d.read(input)
}

// read starts each command from the input. Commands run concurrently.
func (d *driver) read(input io.Reader) error {
	lines := bufio.NewScanner(input)
	for lines.Scan() {
		var c command
		if err := json.Unmarshal(lines.Bytes(), &c); err != nil {
			return err
		}
		switch c.Do {
		case "lock", "attach", "lead":
			// Register the context before reading on, so that a following cancel command finds it.
			ctx := d.begin(c.ID)
			work := d.lock
			if c.Do == "lead" {
				work = d.lead
			}
			d.run(func() { work(ctx, c) })
		case "release", "downgrade", "detach":
			d.run(func() { d.useLease(c) })
		case "close":
			d.run(func() { d.closeClient(c) })
		case "cancel":
			d.cancel(c.ID)
		case "valid":
			left := time.Duration(0)
			if lease := d.lease(c.ID); lease != nil {
				left = lease.ValidFor()
			}
			d.emit(c.ID, "valid", event{"valid_for": left.Milliseconds()})
		case "block":
			// Go has no event loop to block.
			d.run(func() {
				time.Sleep(c.For.duration())
				d.emit(c.ID, "done", nil)
			})
		case "leader":
			d.run(func() { d.leader(c) })
		default:
			return fmt.Errorf("unknown command %q", c.Do)
		}
	}
	return lines.Err()
}

// obtain returns the lease for a lock or attach command, or no lease if a try finds the lock held.
func (d *driver) obtain(ctx context.Context, c command) (context.Context, *redlockd.Lease, error) {
	switch {
	case c.Do == "attach":
		return d.client.Attach(ctx, c.LockID, c.options())
	case c.Try:
		held, lease, _, err := d.client.TryLock(ctx, c.Name, c.options())
		return held, lease, err
	}
	return d.client.Lock(ctx, c.Name, c.options())
}

func (d *driver) lock(ctx context.Context, c command) {
	held, lease, err := d.obtain(ctx, c)
	if err != nil {
		d.fail(c.ID, err)
		return
	}
	if lease == nil {
		d.emit(c.ID, "busy", nil)
		return
	}
	watcher := make(chan struct{})
	defer close(watcher)
	if !d.storeLease(ctx, c.ID, lease, watcher) {
		_ = lease.Release()
		d.fail(c.ID, ctx.Err())
		return
	}
	d.emit(c.ID, "held", event{"token": lease.Token(), "slot": lease.Slot()})
	<-held.Done()
	var lost *redlockd.Lost
	if errors.As(lease.Err(), &lost) {
		d.emit(c.ID, "lost", event{"detail": lost.Detail, "valid_for": lost.Left.Milliseconds()})
	}
}

// useLease runs a release, downgrade or detach command.
func (d *driver) useLease(c command) {
	lease := d.lease(c.ID)
	if lease == nil {
		d.emit(c.ID, "not_held", nil)
		return
	}
	var err error
	is, more := "released", event{}
	switch {
	case c.Do == "downgrade":
		is, err = "downgraded", lease.Downgrade(context.Background())
	case c.Do == "detach":
		is = "detached"
		more["lock_id"], err = lease.Detach()
	case c.Failed:
		err = lease.ReleaseAtOnce()
	default:
		err = lease.Release()
	}
	if err != nil {
		d.fail(c.ID, err)
		return
	}
	d.emit(c.ID, is, more)
}

// closeClient closes the client, and emits its event after the lost events of all leases.
func (d *driver) closeClient(c command) {
	d.client.Close()
	d.mu.Lock()
	watchers := d.watchers
	d.mu.Unlock()
	for _, watcher := range watchers {
		<-watcher
	}
	d.emit(c.ID, "closed", nil)
}

func (d *driver) lead(ctx context.Context, c command) {
	err := d.client.Lead(ctx, c.Name, c.options(), func(ctx context.Context, lease *redlockd.Lease) error {
		d.emit(c.ID, "leads", event{"token": lease.Token()})
		<-ctx.Done()
		d.emit(c.ID, "follows", nil)
		return nil
	})
	d.fail(c.ID, err)
}

func (d *driver) leader(c command) {
	owner, isLed, err := d.client.Leader(context.Background(), c.Name)
	switch {
	case err != nil:
		d.fail(c.ID, err)
	case isLed:
		d.emit(c.ID, "leader", event{"owner": owner})
	default:
		d.emit(c.ID, "leader", event{"owner": nil})
	}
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
		more := event{"owner": contended.Owner, "detail": err.Error(), "reason": contended.Reason, "hold_left": nil}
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
	for name, value := range more {
		line[name] = value
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	// A write error means that the test has stopped reading.
	_ = d.output.Encode(line)
}

func (d *driver) lease(id int) *redlockd.Lease {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.leases[id]
}

// storeLease records a lease, after which its command can no longer be canceled. It returns false
// if the command has already been canceled.
func (d *driver) storeLease(ctx context.Context, id int, lease *redlockd.Lease, watcher chan struct{}) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if ctx.Err() != nil {
		return false
	}
	d.leases[id] = lease
	d.watchers = append(d.watchers, watcher)
	delete(d.cancels, id)
	return true
}

func (d *driver) begin(id int) context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	d.mu.Lock()
	defer d.mu.Unlock()
	d.cancels[id] = cancel
	return ctx
}

func (d *driver) cancel(id int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if cancel := d.cancels[id]; cancel != nil {
		cancel()
	}
}

func (d *driver) run(work func()) {
	d.work.Add(1)
	go func() {
		defer d.work.Done()
		work()
	}()
}

// shutdown cancels all requests, releases all leases and waits for the commands to finish.
func (d *driver) shutdown() {
	d.mu.Lock()
	for _, cancel := range d.cancels {
		cancel()
	}
	for _, lease := range d.leases {
		lease := lease
		d.run(func() { _ = lease.Release() })
	}
	d.mu.Unlock()
	d.work.Wait()
}
