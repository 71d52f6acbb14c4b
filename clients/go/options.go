package redlockd

import (
	"math"
	"time"
	"unicode/utf8"
)

// Forever is a value for [Options.Wait] that waits until the context is done.
const Forever time.Duration = math.MaxInt64

// Options configures how a lock is acquired. Zero values select the defaults.
type Options struct {
	// TTL is how long the lease lasts without a renewal. It determines how soon the lock of a
	// crashed program becomes free, and how long an outage the lease survives. Default: 10 s.
	TTL time.Duration
	// Wait is how long to wait for a held lock. Default: 0, which fails if the lock is held.
	Wait time.Duration
	// Owner is a label of at most 128 bytes that identifies the holder to other clients. Default:
	// [Config.Owner].
	Owner string
	// Shared acquires a shared (read) lock, which excludes only exclusive holders.
	Shared bool
	// And lists additional names to lock atomically, as one lease with one fencing token.
	And []string
	// Subtree also locks every name below this one. The name must start with //.
	Subtree bool
	// Slots is the number of clients that may hold the name at once. [Lease.Slot] returns the slot
	// of a lease. Default: 1, an exclusive lock.
	Slots int
	// AtMostEvery keeps the lock unavailable for this long after the grant, even if it is
	// released earlier, unless the work failed ([Lease.ReleaseAtOnce]). Use it to run a periodic
	// job once across hosts whose clocks differ. The maximum is the proxy's limits.max_hold, 35
	// days by default. Default: 0, which frees the lock on release.
	AtMostEvery time.Duration
	// AtMostFor is the maximum time to hold the lock, counted from the grant. The lease is reported as
	// lost Notice before that time, but no earlier than halfway, and is released at that time.
	// Default: 0, which sets no limit.
	AtMostFor time.Duration
	// Notice is how long before expiry a lease that could not be renewed is reported as lost, which
	// gives the holder time to stop. It is capped at half the TTL. Default: 5% of the TTL, at most
	// 500 ms.
	Notice time.Duration
	// Reason is a description of the work, shown to clients that inspect the lock.
	Reason string
	// Reentrant returns a nested lease immediately if the context derives from one that the same
	// client returned for this lock. The nested lease has the token and the time limits of the
	// enclosing one. Goroutines that share such a context do not exclude each other.
	Reentrant bool
	// NoRepeat makes [Client.Lead] return once its work has returned nil, instead of competing for
	// the lock again. Other methods ignore it.
	NoRepeat bool
	// HoldUntilReleased makes the nodes store the lock for all of AtMostFor, which it requires. Use it
	// for work that cannot be stopped. The lock then outlasts a pause, an outage and a crash, even if
	// the lease is reported as lost. A release still frees it.
	HoldUntilReleased bool
	// BestEffortToken accepts a lock without a fencing token while none can be issued, as during an
	// outage of the counter server. See [Lease.HasToken]. Such a holder never fences its predecessor, so
	// do not set this for a name whose other holders rely on their tokens.
	BestEffortToken bool
}

const (
	defaultTTL       = 10 * time.Second
	maxDefaultNotice = 500 * time.Millisecond
	// clockStepMargin allows for corrections of the nodes' clocks.
	clockStepMargin = 20 * time.Millisecond
)

// check rejects values that would change their meaning when sent, and options that the proxy would
// reject too late. The proxy checks all other limits.
func (o Options) check(name string) error {
	for _, text := range append([]string{name, o.Owner, o.Reason}, o.And...) {
		if !utf8.ValidString(text) {
			return &Invalid{Detail: "lock names, Owner and Reason must be valid UTF-8"}
		}
	}
	if o.TTL < 0 || o.Wait < 0 || o.AtMostEvery < 0 || o.AtMostFor < 0 || o.Notice < 0 || o.Slots < 0 {
		return &Invalid{Detail: "TTL, Wait, AtMostEvery, AtMostFor, Notice and Slots must not be negative; use 0 for the default"}
	}
	if o.HoldUntilReleased && (o.AtMostFor == 0 || o.Shared || len(o.And) > 0 || o.Subtree) {
		return &Invalid{Detail: "HoldUntilReleased requires AtMostFor and an exclusive lock on one name; omit Shared, And and Subtree"}
	}
	if o.AtMostEvery > 0 && (o.Shared || len(o.And) > 0 || o.Subtree) {
		// The proxy would grant the lock and reject only the release, leaving the lock held.
		return &Invalid{Detail: "AtMostEvery requires an exclusive lock on one name; omit Shared, And and Subtree"}
	}
	return nil
}

// mode returns the lock mode for the request, or "" for the proxy's default.
func (o Options) mode() string {
	if o.Shared {
		return "LOCK_MODE_SHARED"
	}
	if len(o.And) > 0 || o.Subtree || o.storedFor() > 0 {
		return "LOCK_MODE_ALL"
	}
	return ""
}

// tokenRequirement returns the token field of the request, or "" for the proxy's default.
func (o Options) tokenRequirement() string {
	if o.BestEffortToken {
		return tokenBestEffort
	}
	return ""
}

// withDefaults returns the options with defaults in place of zero values, and with Notice capped.
func (o Options) withDefaults(owner string) Options {
	if o.TTL == 0 {
		o.TTL = defaultTTL
	}
	if o.Notice == 0 {
		o.Notice = min(maxDefaultNotice, o.TTL/20)
	}
	o.Notice = min(o.TTL/2, o.Notice)
	if o.Owner == "" {
		o.Owner = owner
	}
	return o
}

// storedFor returns how long the nodes must keep the lock without a renewal, or 0 by default.
func (o Options) storedFor() time.Duration {
	if o.HoldUntilReleased {
		return max(o.AtMostEvery, o.AtMostFor)
	}
	return o.AtMostEvery
}

// firstTTL returns the TTL of the Acquire request. It covers storedFor plus clock drift, so the
// period holds even if this program crashes. Renewals use the plain TTL, so that a late crash does
// not block other clients for a second period. If the proxy rejects the TTL as too long, the
// client requests a long hold instead.
func (o Options) firstTTL() time.Duration {
	period := o.storedFor()
	if period == 0 {
		return o.TTL
	}
	return max(o.TTL, saturatingAdd(period, period/100+clockStepMargin))
}
