// Package compat pins a program that was written against the API of commit 04e3ea4. Do not edit the
// program to make a change pass: a failure here means that the change breaks existing users.
package compat

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/gocronlock"
	"redlockd/clients/go/internal/testcluster"
)

type work = func(context.Context, *redlockd.Lease) error

// The assignments below fail to compile if a signature or a field changes.
var (
	_ func() (*redlockd.Client, error)                = redlockd.FromEnv
	_ func(redlockd.Config) (*redlockd.Client, error) = redlockd.New

	_ func(*redlockd.Client, string, redlockd.Options) *gocronlock.Elector         = gocronlock.NewElector
	_ func(*redlockd.Client, redlockd.Options) *gocronlock.Locker[gocronlock.Lock] = gocronlock.NewLocker[gocronlock.Lock]

	_ interface {
		fmt.Formatter
		Lock(context.Context, string, redlockd.Options) (context.Context, *redlockd.Lease, error)
		Do(context.Context, string, redlockd.Options, work) error
		Lead(context.Context, string, redlockd.Options, work) error
		Leader(context.Context, string) (string, bool, error)
		Close()
	} = (*redlockd.Client)(nil)

	_ interface {
		fmt.Formatter
		Name() string
		Token() uint64
		Slot() int
		Err() error
		IsValid() bool
		ValidFor() time.Duration
		Release() error
		ReleaseAtOnce() error
	} = (*redlockd.Lease)(nil)

	_ = redlockd.Config{Servers: []string{}, CAFile: "", CertFile: "", KeyFile: "", TokenFile: "", ServerName: "", Owner: ""}
	_ = redlockd.Options{
		TTL: time.Second, Wait: redlockd.Forever, Owner: "", Shared: false, And: []string{}, Subtree: false,
		Slots: int(1), AtMostEvery: time.Second, Notice: time.Second, Reason: "",
	}
	_ = []error{
		&redlockd.Contended{Name: "", Owner: "", RetryAfter: time.Second},
		&redlockd.Lost{Name: "", Detail: "", Left: time.Second},
		&redlockd.Unavailable{Detail: ""}, &redlockd.NotAllowed{Detail: ""}, &redlockd.Invalid{Detail: ""},
	}
)

func expect(t *testing.T, holds bool, what string, err error) {
	t.Helper()
	if !holds {
		t.Fatalf("expected that %s; error: %v", what, err)
	}
}

func TestProgramOfCommit04e3ea4(t *testing.T) {
	t.Setenv("REDLOCKD_SERVER", testcluster.Start(t).URL)
	client, err := redlockd.FromEnv()
	expect(t, err == nil, "the client is created", err)
	defer client.Close()
	ctx := context.Background()
	var contended *redlockd.Contended

	held, lease, err := client.Lock(ctx, "orders", redlockd.Options{TTL: time.Minute, Owner: "me"})
	expect(t, err == nil && lease.IsValid() && lease.Name() == "orders" && lease.Token() > 0, "the lock is granted", err)
	_, _, err = client.Lock(held, "orders", redlockd.Options{})
	expect(t, errors.As(err, &contended) && contended.Owner == "me", "a lock is not re-entrant", err)
	owner, isLed, err := client.Leader(ctx, "orders")
	expect(t, owner == "me" && isLed, "the holder is reported", err)
	err = lease.Release()
	expect(t, err == nil && held.Err() != nil && lease.Err() == nil, "the release cancels the context", err)
	err = lease.Release()
	expect(t, err == nil, "a second release succeeds", err)

	_, _, err = client.Lock(ctx, "orders", redlockd.Options{TTL: -1})
	expect(t, errors.As(err, new(*redlockd.Invalid)), "a negative TTL is invalid", err)

	failure := errors.New("the job failed")
	run := func(result error) error {
		options := redlockd.Options{AtMostEvery: time.Minute}
		return client.Do(ctx, "report", options, func(context.Context, *redlockd.Lease) error { return result })
	}
	err = run(failure)
	expect(t, err == failure, "Do returns the error of the work", err)
	err = run(nil)
	expect(t, err == nil, "a failed job can run again", err)
	err = run(nil)
	expect(t, errors.As(err, &contended), "a finished job does not run again", err)

	terms := 0
	err = client.Lead(ctx, "leader", redlockd.Options{}, func(context.Context, *redlockd.Lease) error {
		if terms++; terms == 2 {
			return failure
		}
		return nil
	})
	expect(t, err == failure, "Lead repeats the work until it fails", err)

	lock, err := gocronlock.NewLocker[gocronlock.Lock](client, redlockd.Options{}).Lock(ctx, "job")
	expect(t, err == nil && lock.Unlock(ctx) == nil, "the gocron locker locks and unlocks", err)

	held, lease, err = client.Lock(ctx, "orders", redlockd.Options{Wait: time.Minute})
	expect(t, err == nil, "the released lock is free", err)
	client.Close()
	expect(t, held.Err() != nil && errors.As(lease.Err(), new(*redlockd.Lost)), "Close signals the holder", lease.Err())
	_, _, err = client.Lock(ctx, "orders", redlockd.Options{})
	expect(t, errors.As(err, new(*redlockd.Unavailable)), "a closed client is unavailable", err)
}
