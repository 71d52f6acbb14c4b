package gocronlock

import (
	"context"

	redlockd "redlockd/clients/go"
)

type Lock interface {
	Unlock(context.Context) error
}

type Locker[L Lock] struct{ _ func() }

func NewLocker[L Lock](*redlockd.Client, redlockd.Options) *Locker[L] { panic(0) }

func (*Locker[L]) Lease(string) (context.Context, *redlockd.Lease, bool) { panic(0) }

func (*Locker[L]) Lock(context.Context, string) (L, error) { panic(0) }

type Elector struct{ _ func() }

func NewElector(*redlockd.Client, string, redlockd.Options) *Elector { panic(0) }

func (*Elector) Close() { panic(0) }

func (*Elector) IsLeader(context.Context) error { panic(0) }
