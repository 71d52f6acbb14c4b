// Command conformance is the driver for the cross-language conformance tests. Its protocol is
// described in tests/clients/README.md. With the argument "jobs", it is the job driver.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	redlockd "redlockd/clients/go"
)

// driver runs commands and tracks their leases and cancel functions by command ID.
type driver struct {
	service service
	client  *redlockd.Client
	// settingsErr is the reason that client is nil. Every command then fails with it.
	settingsErr error
	// rival is the second client, or nil until a command uses it.
	rival  *redlockd.Client
	output *json.Encoder

	mu      sync.Mutex
	holders map[int]*holder
	cancels map[int]context.CancelFunc
	work    sync.WaitGroup
}

func main() {
	var err error
	if len(os.Args) > 1 && os.Args[1] == "jobs" {
		err = runJobs(os.Stdin, os.Stdout)
	} else {
		err = runDriver(serviceFromEnv(), os.Stdin, os.Stdout)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// runDriver runs commands until the input ends, then cancels all requests and releases all leases.
func runDriver(service service, input io.Reader, output io.Writer) error {
	d := &driver{
		service: service, output: json.NewEncoder(output),
		holders: make(map[int]*holder), cancels: make(map[int]context.CancelFunc),
	}
	d.client, d.settingsErr = service.connect()
	if d.settingsErr == nil {
		defer d.shutdown()
	}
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
		if err := d.start(c); err != nil {
			return err
		}
	}
	return lines.Err()
}

func (d *driver) start(c command) error {
	if d.settingsErr != nil {
		d.fail(c.ID, d.settingsErr)
		return nil
	}
	client, err := d.clientFor(c)
	if err != nil {
		return err
	}
	switch c.Do {
	case "lock", "attach", "lead":
		// Register the context before reading on, so that a following cancel command finds it.
		ctx, work := d.begin(c), d.lock
		if c.Do == "lead" {
			work = d.lead
		} else if c.Block {
			work = d.lockInBlock
		}
		d.run(func() { work(ctx, client, c) })
	case "release", "downgrade", "detach":
		d.run(func() { d.useLease(c) })
	case "close":
		d.run(func() { d.closeClient(c) })
	case "cancel":
		d.cancel(c.ID)
	case "valid":
		left := time.Duration(0)
		if h := d.holder(c.ID); h != nil {
			left = h.lease.ValidFor()
		}
		d.emit(c.ID, "valid", event{"valid_for": left.Milliseconds()})
	case "block":
		// Go has no event loop to block.
		d.run(func() {
			time.Sleep(c.For.duration())
			d.emit(c.ID, "done", nil)
		})
	case "leader":
		d.run(func() { d.leader(client, c) })
	case "force_release":
		d.run(func() { d.forceRelease(client, c) })
	case "lose", "outage":
		if err := d.service.simulate(c); err != nil {
			return err
		}
		d.emit(c.ID, "done", nil)
	default:
		return fmt.Errorf("unknown command %q", c.Do)
	}
	return nil
}

// clientFor returns the client that runs a command.
func (d *driver) clientFor(c command) (client *redlockd.Client, err error) {
	if !c.Rival {
		return d.client, nil
	}
	if d.rival == nil {
		d.rival, err = d.service.connect()
	}
	return d.rival, err
}

// closeClient closes the first client, and emits its event after the lost events of its leases.
func (d *driver) closeClient(c command) {
	d.client.Close()
	for _, h := range d.allHolders() {
		if !h.isRival {
			<-h.watched
		}
	}
	d.emit(c.ID, "closed", nil)
}

// begin returns the context of a command that can be canceled.
func (d *driver) begin(c command) context.Context {
	ctx := context.Background()
	if c.Within != nil {
		if outer := d.holder(*c.Within); outer != nil {
			ctx = outer.held
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.cancels[c.ID] = cancel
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
	d.work.Go(work)
}

// shutdown cancels all requests, releases all leases and waits for the commands to finish.
func (d *driver) shutdown() {
	d.mu.Lock()
	for _, cancel := range d.cancels {
		cancel()
	}
	d.mu.Unlock()
	for _, h := range d.allHolders() {
		if !h.endBlock(nil) {
			d.run(func() { _ = h.lease.Release() })
		}
	}
	d.work.Wait()
	d.client.Close()
	if d.rival != nil {
		d.rival.Close()
	}
}
