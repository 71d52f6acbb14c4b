package redlockdtest

import (
	"fmt"
	"strings"
	"time"
)

const lockIDPrefix = "test-lease-"

// entry is a lease, or the hold that remains of one.
type entry struct {
	// request is the Acquire request that created the lease.
	request         request
	lockID, leaseID string
	keys            []key
	// token is 0 if the lease has none.
	token, slot       int
	grantedAt, expiry time.Time
	// isReleased is set if only a hold remains.
	isReleased bool
	// isRevoked is set if the lease can no longer be renewed.
	isRevoked bool
}

// table holds the entries by lock ID.
type table struct {
	entries map[string]*entry
	// grants counts the leases. Its value is also the latest fencing token.
	grants        int
	isCounterDown bool
}

// conflict is the reason that a request cannot be granted.
type conflict struct {
	// key is the name of the first unavailable key.
	key string
	// holder is nil if the key is reserved for an earlier waiter.
	holder *entry
}

func (t *table) removeExpired() {
	now := time.Now()
	for lockID, held := range t.entries {
		if !now.Before(held.expiry) {
			delete(t.entries, lockID)
		}
	}
}

// lease returns the lease with this lock ID, or nil if it has ended.
func (t *table) lease(lockID string) *entry {
	if held := t.entries[lockID]; held != nil && !held.isReleased {
		return held
	}
	return nil
}

// covering returns the entries that lock a name, one of its slots, or a subtree above it.
func (t *table) covering(name string) (found []*entry) {
	for _, held := range t.entries {
		if held.covers(name) {
			found = append(found, held)
		}
	}
	return found
}

// holders returns the entries that conflict with a key.
func (t *table) holders(wanted key) (found []*entry) {
	for _, held := range t.entries {
		for _, k := range held.keys {
			if k.name == wanted.name && !(k.isShared && wanted.isShared) {
				found = append(found, held)
			}
		}
	}
	return found
}

// holder returns the entry that conflicts with a key and expires last, or nil if there is none.
func (t *table) holder(wanted key) (last *entry) {
	for _, held := range t.holders(wanted) {
		if last == nil || held.expiry.After(last.expiry) {
			last = held
		}
	}
	return last
}

// acquire stores a new lease in the first slot that is neither held nor reserved. If there is none,
// it returns the conflict that ends first, and the keys that the request reserves while it waits.
func (t *table) acquire(r request, reserved reservations) (granted *entry, first *conflict, waitsFor []key) {
	for slot := 0; slot == 0 || slot < r.Slots; slot++ {
		keys := keysOf(r, slot)
		blocked, count := t.firstConflict(keys, reserved)
		if blocked == nil {
			return t.store(r, slot, keys), nil, nil
		}
		waitsFor = append(waitsFor, keys[:count]...)
		if first == nil || first.holder == nil || blocked.holder != nil && blocked.holder.expiry.Before(first.holder.expiry) {
			first = blocked
		}
	}
	return nil, first, waitsFor
}

// firstConflict returns nil if all keys are available. count includes the first unavailable key.
func (t *table) firstConflict(keys []key, reserved reservations) (blocked *conflict, count int) {
	for i, k := range keys {
		if holder := t.holder(k); holder != nil || reserved.blocks(k) {
			return &conflict{k.name, holder}, i + 1
		}
	}
	return nil, 0
}

func (t *table) store(r request, slot int, keys []key) *entry {
	t.grants++
	held := &entry{
		request: r, lockID: fmt.Sprint(lockIDPrefix, t.grants), leaseID: fmt.Sprintf("%016x", t.grants),
		keys: keys, slot: slot, grantedAt: time.Now(),
	}
	if !t.isCounterDown {
		held.token = t.grants
	}
	held.extend(time.Duration(r.TTL))
	held.extend(time.Duration(r.HoldFor))
	t.entries[held.lockID] = held
	return held
}

// name returns the first lock name of the lease, with the suffix of its slot.
func (e *entry) name() string { return slotName(e.request.Name, e.slot) }

func (e *entry) covers(name string) bool {
	for _, own := range e.request.names() {
		if own == name || e.request.Subtree && isPath(name) && strings.HasPrefix(name, own+"/") {
			return true
		}
	}
	return e.name() == name
}

// extend makes the entry last for at least d from now.
func (e *entry) extend(d time.Duration) {
	if expiry := time.Now().Add(d); expiry.After(e.expiry) {
		e.expiry = expiry
	}
}

func (e *entry) downgrade() {
	for i := range e.keys {
		e.keys[i].isShared = true
	}
}

// release ends the lease. Its name stays unavailable for keepFor, but not beyond its expiry.
func (e *entry) release(keepFor time.Duration) {
	e.isReleased, e.keys = true, []key{{name: e.name()}}
	if expiry := time.Now().Add(keepFor); expiry.Before(e.expiry) {
		e.expiry = expiry
	}
}

// holdLeft returns the remaining time of a minimum or long hold. It is not positive without one.
func (e *entry) holdLeft() time.Duration {
	if e.isReleased {
		return time.Until(e.expiry)
	}
	return time.Until(e.grantedAt.Add(time.Duration(e.request.HoldFor)))
}
