// Package redlockd records the public API of commit ad4384d. See ../../check-api.
package redlockd

import (
	"context"
	"fmt"
	"math"
	"time"
)

const Forever time.Duration = math.MaxInt64

type Config struct {
	Servers                                                 []string
	CAFile, CertFile, KeyFile, TokenFile, ServerName, Owner string
	OnRenewalError                                          func(name string, err error)
}

type Options struct {
	TTL, Wait, AtMostEvery, AtMostFor, Notice time.Duration
	Owner, Reason                             string
	Shared, Subtree, Reentrant, NoRepeat      bool
	And                                       []string
	Slots                                     int
}

type work = func(context.Context, *Lease) error

// A blank function field makes a type incomparable.
type Client struct{ _ func() }

func FromEnv() (*Client, error) { panic(0) }

func New(Config) (*Client, error) { panic(0) }

func (*Client) Attach(context.Context, string, Options) (context.Context, *Lease, error) { panic(0) }

func (*Client) Close() { panic(0) }

func (*Client) Do(context.Context, string, Options, work) error { panic(0) }

func (*Client) Format(fmt.State, rune) { panic(0) }

func (*Client) Lead(context.Context, string, Options, work) error { panic(0) }

func (*Client) Leader(context.Context, string) (string, bool, error) { panic(0) }

func (*Client) Lock(context.Context, string, Options) (context.Context, *Lease, error) { panic(0) }

func (*Client) TryLock(context.Context, string, Options) (context.Context, *Lease, bool, error) {
	panic(0)
}

type Lease struct{}

func (*Lease) Detach() (string, error) { panic(0) }

func (*Lease) Downgrade(context.Context) error { panic(0) }

func (*Lease) Err() error { panic(0) }

func (*Lease) Format(fmt.State, rune) { panic(0) }

func (*Lease) IsValid() bool { panic(0) }

func (*Lease) Name() string { panic(0) }

func (*Lease) Release() error { panic(0) }

func (*Lease) ReleaseAtOnce() error { panic(0) }

func (*Lease) Slot() int { panic(0) }

func (*Lease) Token() uint64 { panic(0) }

func (*Lease) ValidFor() time.Duration { panic(0) }

type Contended struct {
	Name, Owner, Reason  string
	RetryAfter, HoldLeft time.Duration
}

type Lost struct {
	Name, Detail string
	Left         time.Duration
}

type Unavailable struct{ Detail string }
type NotAllowed struct{ Detail string }
type Invalid struct{ Detail string }

func (*Contended) Error() string { panic(0) }

func (*Lost) Error() string { panic(0) }

func (*Unavailable) Error() string { panic(0) }

func (*NotAllowed) Error() string { panic(0) }

func (*Invalid) Error() string { panic(0) }
