package redlockdtest

import (
	"fmt"
	"strings"
	"time"
)

// entry is a lease, or the minimum hold that remains of one.
type entry struct {
	lockID, owner, reason       string
	names                       []string
	token, slot                 int
	isShared, isSubtree, isHold bool
	expiry                      time.Time
}

// table holds the entries by lock ID.
type table struct {
	entries   map[string]*entry
	lastToken int
}

func (t *table) removeExpired() {
	for lockID, held := range t.entries {
		if !time.Now().Before(held.expiry) {
			delete(t.entries, lockID)
		}
	}
}

// lease returns the unexpired lease with this lock ID, or nil.
func (t *table) lease(lockID string) *entry {
	t.removeExpired()
	if held := t.entries[lockID]; held != nil && !held.isHold {
		return held
	}
	return nil
}

// holders returns the entries that cover a name.
func (t *table) holders(name string) []*entry {
	t.removeExpired()
	var found []*entry
	for _, held := range t.entries {
		if held.covers(name) {
			found = append(found, held)
		}
	}
	return found
}

// acquire stores a new lease in the first free slot, or returns an entry that blocks it.
func (t *table) acquire(r request) (granted, blocker *entry) {
	t.removeExpired()
	wanted := &entry{
		owner: r.Owner, reason: r.Reason, names: append([]string{r.Name}, r.MoreNames...),
		isShared: r.Mode == "LOCK_MODE_SHARED", isSubtree: r.Subtree, expiry: time.Now().Add(time.Duration(r.TTL)),
	}
	for ; wanted.slot == 0 || wanted.slot < r.Slots; wanted.slot++ {
		if blocker = t.blocker(wanted); blocker == nil {
			t.lastToken++
			wanted.token, wanted.lockID = t.lastToken, fmt.Sprint("test-lease-", t.lastToken)
			t.entries[wanted.lockID] = wanted
			return wanted, nil
		}
	}
	return nil, blocker
}

func (t *table) blocker(wanted *entry) *entry {
	for _, held := range t.entries {
		if held.slot == wanted.slot && !(held.isShared && wanted.isShared) && (held.firstCovered(wanted) != "" || wanted.firstCovered(held) != "") {
			return held
		}
	}
	return nil
}

func (e *entry) covers(name string) bool {
	for _, own := range e.names {
		if own == name || e.isSubtree && strings.HasPrefix(name, own+"/") {
			return true
		}
	}
	return false
}

// firstCovered returns the first name of another entry that this one covers, or "" if there is
// none.
func (e *entry) firstCovered(other *entry) string {
	for _, name := range other.names {
		if e.covers(name) {
			return name
		}
	}
	return ""
}
