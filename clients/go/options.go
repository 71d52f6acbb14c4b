package redlockd

import (
	"math"
	"time"
	"unicode/utf8"
)

// Forever is a wait that only the end of its context ends.
const Forever time.Duration = math.MaxInt64

// Options say how a lock is taken. What is left out has its default.
type Options struct {
	// TTL is how long the lease lasts without a renewal: how soon the lock of a program that died is free, and how long an outage a lease
	// survives. Default: 10 s.
	TTL time.Duration
	// Wait is how long to wait in line while others hold the lock. Default: 0, which tries once.
	Wait time.Duration
	// Owner is shown to others who find the lock taken: 128 bytes at most. Default: that of the client.
	Owner string
	// Shared has the lock beside others who ask for the same; nobody has it alone meanwhile.
	Shared bool
	// And is what is locked, too: all names or none, as one lease with one token.
	And []string
	// Subtree takes everything below, too, for names that begin with //.
	Subtree bool
	// Slots is how many callers hold the name at a time; [Lease.Slot] says which one this is. Default: 1, a plain lock.
	Slots int
	// AtMostEvery is for work that is to be done once in a while, on machines whose clocks differ: nobody else gets the lock for so long
	// since it was asked for, however soon it is released, unless the work failed ([Lease.ReleaseAtOnce]). Default: the lock is free when
	// it is released.
	AtMostEvery time.Duration
	// Notice is how long before its end a lease that could not be renewed is given up: the time that its holder has to stop. At most half
	// of the TTL counts. Default: a twentieth of the TTL, 500 ms at most.
	Notice time.Duration
	// Reason is why the lock is wanted, for everyone who asks who has it.
	Reason string
}

const (
	defaultTTL    = 10 * time.Second
	longestNotice = 500 * time.Millisecond
	// clocks is what those of nodes may be corrected by.
	clocks = 20 * time.Millisecond
)

// check finds what must not be sent, as it would mean something else then. All other bounds are those of the proxy.
func (o Options) check(name string) error {
	for _, text := range append([]string{name, o.Owner, o.Reason}, o.And...) {
		if !utf8.ValidString(text) {
			return &Invalid{"names, owners and reasons are UTF-8"}
		}
	}
	if o.TTL < 0 || o.Wait < 0 || o.AtMostEvery < 0 || o.Notice < 0 || o.Slots < 0 {
		return &Invalid{"no duration and no number of slots is below 0"}
	}
	if o.AtMostEvery > 0 && (o.Shared || len(o.And) > 0 || o.Subtree) {
		// Proxies would refuse only the release, and the lock would stay taken.
		return &Invalid{"AtMostEvery is for one name that one caller has alone: not with Shared, And or Subtree"}
	}
	return nil
}

// mode is how others are excluded.
func (o Options) mode() string {
	if o.Shared {
		return "LOCK_MODE_SHARED"
	}
	if len(o.And) > 0 || o.Subtree || o.AtMostEvery > 0 {
		// Proxies that would ignore what else is asked for refuse this mode.
		return "LOCK_MODE_ALL"
	}
	return ""
}

// settled gives the options that are meant, where some were left out.
func (o Options) settled(owner string) Options {
	if o.TTL == 0 {
		o.TTL = defaultTTL
	}
	if o.Notice == 0 {
		o.Notice = atMost(longestNotice, o.TTL/20)
	}
	o.Notice = atMost(o.TTL/2, o.Notice)
	if o.Owner == "" {
		o.Owner = owner
	}
	return o
}

// firstTTL is that of the grant: others are kept out also if this program dies, and clocks may run apart meanwhile. Renewals are for the
// TTL alone, or whoever dies late would keep others out for another period.
func (o Options) firstTTL() time.Duration {
	if o.AtMostEvery == 0 {
		return o.TTL
	}
	return atLeast(o.TTL, after(o.AtMostEvery, o.AtMostEvery/100+clocks))
}
