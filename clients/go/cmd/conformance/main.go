// Command conformance does with the client what the table of scenarios in clients/README.md asks for.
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

// millis is how the table gives durations.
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
	Notice      millis   `json:"notice"`
	Reason      string   `json:"reason"`
	Failed      bool     `json:"failed"`
	For         millis   `json:"for"`
}

func (c command) options() redlockd.Options {
	return redlockd.Options{
		TTL: c.TTL.duration(), Wait: c.Wait.duration(), Owner: c.Owner,
		Shared: c.Shared, And: c.And, Subtree: c.Subtree, Slots: c.Slots,
		AtMostEvery: c.AtMostEvery.duration(), Notice: c.Notice.duration(), Reason: c.Reason,
	}
}

// event is what happens: its id, what it is, and more.
type event map[string]interface{}

// table is what the commands so far have led to.
type table struct {
	client *redlockd.Client
	output *json.Encoder

	mu      sync.Mutex
	leases  map[int]*redlockd.Lease
	cancels map[int]context.CancelFunc
	work    sync.WaitGroup
}

func main() {
	client, err := redlockd.FromEnv()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	defer client.Close()
	if err := play(client, os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
}

// play carries out commands until there are no more, and ends what they have begun.
func play(client *redlockd.Client, input io.Reader, output io.Writer) error {
	t := &table{
		client: client, output: json.NewEncoder(output),
		leases: make(map[int]*redlockd.Lease), cancels: make(map[int]context.CancelFunc),
	}
	defer t.end()
	return t.read(input)
}

// read begins what the commands say. They do not wait for each other.
func (t *table) read(input io.Reader) error {
	lines := bufio.NewScanner(input)
	for lines.Scan() {
		var c command
		if err := json.Unmarshal(lines.Bytes(), &c); err != nil {
			return err
		}
		switch c.Do {
		case "lock", "lead":
			// Begun here, so that a command to cancel finds it.
			ctx := t.begin(c.ID)
			work := t.lock
			if c.Do == "lead" {
				work = t.lead
			}
			t.run(func() { work(ctx, c) })
		case "release":
			t.run(func() { t.release(c) })
		case "cancel":
			t.cancel(c.ID)
		case "valid":
			left := time.Duration(0)
			if lease := t.lease(c.ID); lease != nil {
				left = lease.ValidFor()
			}
			t.tell(c.ID, "valid", event{"valid_for": left.Milliseconds()})
		case "block":
			// There is no event loop.
			t.run(func() {
				time.Sleep(c.For.duration())
				t.tell(c.ID, "done", nil)
			})
		case "leader":
			t.run(func() { t.leader(c) })
		default:
			return fmt.Errorf("%q is no command", c.Do)
		}
	}
	return lines.Err()
}

func (t *table) lock(ctx context.Context, c command) {
	held, lease, err := t.client.Lock(ctx, c.Name, c.options())
	if err != nil {
		t.fail(c.ID, err)
		return
	}
	if !t.keep(c.ID, lease, ctx) {
		_ = lease.Release()
		t.fail(c.ID, ctx.Err())
		return
	}
	t.tell(c.ID, "held", event{"token": lease.Token(), "slot": lease.Slot()})
	<-held.Done()
	var lost *redlockd.Lost
	if errors.As(lease.Err(), &lost) {
		t.tell(c.ID, "lost", event{"detail": lost.Detail, "valid_for": lost.Left.Milliseconds()})
	}
}

func (t *table) release(c command) {
	lease := t.lease(c.ID)
	if lease == nil {
		t.tell(c.ID, "not_held", nil)
		return
	}
	release := lease.Release
	if c.Failed {
		release = lease.ReleaseAtOnce
	}
	if err := release(); err != nil {
		t.fail(c.ID, err)
		return
	}
	t.tell(c.ID, "released", nil)
}

func (t *table) lead(ctx context.Context, c command) {
	err := t.client.Lead(ctx, c.Name, c.options(), func(ctx context.Context, lease *redlockd.Lease) error {
		t.tell(c.ID, "leads", event{"token": lease.Token()})
		<-ctx.Done()
		t.tell(c.ID, "follows", nil)
		return nil
	})
	t.fail(c.ID, err)
}

func (t *table) leader(c command) {
	owner, isLed, err := t.client.Leader(context.Background(), c.Name)
	switch {
	case err != nil:
		t.fail(c.ID, err)
	case isLed:
		t.tell(c.ID, "leader", event{"owner": owner})
	default:
		t.tell(c.ID, "leader", event{"owner": nil})
	}
}

// fail tells what an error means.
func (t *table) fail(id int, err error) {
	var contended *redlockd.Contended
	var lost *redlockd.Lost
	var unavailable *redlockd.Unavailable
	var notAllowed *redlockd.NotAllowed
	var invalid *redlockd.Invalid
	switch {
	case errors.As(err, &contended):
		t.tell(id, "contended", event{"owner": contended.Owner, "detail": err.Error()})
	case errors.As(err, &lost):
		t.tell(id, "not_held", event{"detail": lost.Detail})
	case errors.As(err, &unavailable):
		t.tell(id, "unavailable", event{"detail": unavailable.Detail})
	case errors.As(err, &notAllowed):
		t.tell(id, "not_allowed", event{"detail": notAllowed.Detail})
	case errors.As(err, &invalid):
		t.tell(id, "invalid", event{"detail": invalid.Detail})
	case errors.Is(err, context.Canceled):
		t.tell(id, "cancelled", nil)
	default:
		t.tell(id, "failed", event{"detail": err.Error()})
	}
}

func (t *table) tell(id int, is string, more event) {
	line := event{"id": id, "is": is}
	for name, value := range more {
		line[name] = value
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	// Nobody is left to be told if it fails.
	_ = t.output.Encode(line)
}

func (t *table) lease(id int) *redlockd.Lease {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.leases[id]
}

// keep keeps a lease, unless its lock was given up meanwhile. From then on there is nothing to cancel.
func (t *table) keep(id int, lease *redlockd.Lease, ctx context.Context) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if ctx.Err() != nil {
		return false
	}
	t.leases[id] = lease
	delete(t.cancels, id)
	return true
}

func (t *table) begin(id int) context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cancels[id] = cancel
	return ctx
}

func (t *table) cancel(id int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if cancel := t.cancels[id]; cancel != nil {
		cancel()
	}
}

func (t *table) run(work func()) {
	t.work.Add(1)
	go func() {
		defer t.work.Done()
		work()
	}()
}

// end gives everything up and back.
func (t *table) end() {
	t.mu.Lock()
	for _, cancel := range t.cancels {
		cancel()
	}
	for _, lease := range t.leases {
		lease := lease
		t.run(func() { _ = lease.Release() })
	}
	t.mu.Unlock()
	t.work.Wait()
}
