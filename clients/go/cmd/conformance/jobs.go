package main

import (
	"context"
	"encoding/json"
	"io"

	redlockd "redlockd/clients/go"
)

// job is one job of the fault table, with its own client.
type job struct {
	command
	Servers string `json:"servers"`
	Lead    bool   `json:"lead"`
	Stops   bool   `json:"stops"`

	driver *driver
	client *redlockd.Client
	cancel context.CancelFunc
	finish chan struct{}
	starts int
}

// runJobs runs the commands of a job driver until the input ends.
func runJobs(input io.Reader, output io.Writer) error {
	d, jobs := &driver{output: json.NewEncoder(output)}, make(map[int]*job)
	for commands := json.NewDecoder(input); commands.More(); {
		next := &job{driver: d, finish: make(chan struct{})}
		if err := commands.Decode(next); err != nil {
			return err
		}
		switch next.Do {
		case "open":
			jobs[next.ID] = next
			if err := next.open(); err != nil {
				return err
			}
		case "start":
			jobs[next.ID].start()
		case "finish":
			close(jobs[next.ID].finish)
		case "cancel":
			jobs[next.ID].cancel()
		case "shutdown", "close":
			go jobs[next.ID].client.Close()
		}
	}
	return nil
}

func (j *job) open() (err error) {
	if j.client, err = redlockd.New(redlockd.Config{Servers: []string{j.Servers}}); err != nil {
		return err
	}
	j.driver.emit(j.ID, "ready", nil)
	return nil
}

func (j *job) start() {
	var ctx context.Context
	ctx, j.cancel = context.WithCancel(context.Background())
	go func() {
		if err := j.run(ctx); err != nil {
			j.driver.fail(j.ID, err)
			return
		}
		j.driver.emit(j.ID, "done", nil)
	}()
}

func (j *job) run(ctx context.Context) error {
	options := j.options()
	switch {
	case j.Lead:
		options.NoRepeat = true
		return j.client.Lead(ctx, j.Name, options, j.work)
	case j.Reentrant:
		return j.client.Do(ctx, j.Name, options, func(held context.Context, _ *redlockd.Lease) error {
			return j.client.Do(held, j.Name, options, j.work)
		})
	}
	return j.client.Do(ctx, j.Name, options, j.work)
}

func (j *job) work(held context.Context, lease *redlockd.Lease) error {
	j.driver.emit(j.ID, "started", nil)
	if j.starts++; j.starts > 1 {
		return nil
	}
	select {
	case <-j.finish:
	case <-held.Done():
		if lease.Err() != nil {
			j.driver.emit(j.ID, "lost", nil)
		}
		if j.Stops {
			return held.Err()
		}
		<-j.finish
	}
	if j.Failed {
		return errWorkFailed
	}
	return nil
}
