package redlockdtest

import (
	"fmt"
	"sort"
	"strings"
)

const (
	reservedPrefix = "redlockd:"
	// treePrefix starts the tree key of a path, which represents all names below that path.
	treePrefix = reservedPrefix + "tree:"
)

// key is one of the locks that make up a lease. See "Keys of paths and subtrees" in
// docs/design/protocol/lock-types.md.
type key struct {
	name     string
	isShared bool
}

// keysOf returns the keys that a request needs for one slot, sorted by name.
func keysOf(r request, slot int) []key {
	isShared := make(map[string]bool)
	add := func(name string, shared bool) {
		if wasShared, isKnown := isShared[name]; wasShared || !isKnown {
			isShared[name] = shared
		}
	}
	for _, name := range r.names() {
		name = slotName(name, slot)
		add(name, r.Mode == modeShared)
		ancestorPrefix := treePrefix
		if r.Subtree {
			add(treePrefix+name, false)
			ancestorPrefix = ""
		}
		for _, ancestor := range ancestorsOf(name) {
			add(ancestorPrefix+ancestor, true)
		}
	}
	keys := make([]key, 0, len(isShared))
	for name, shared := range isShared {
		keys = append(keys, key{name, shared})
	}
	sort.Slice(keys, func(i, j int) bool { return keys[i].name < keys[j].name })
	return keys
}

// slotName returns the lock name of a semaphore slot.
func slotName(name string, slot int) string {
	if slot == 0 {
		return name
	}
	return fmt.Sprint(name, "#", slot)
}

func isPath(name string) bool {
	return strings.HasPrefix(name, "//") && !strings.Contains(name[1:]+"/", "//")
}

// ancestorsOf returns the paths above a name. A name that is not a path has none.
func ancestorsOf(name string) (ancestors []string) {
	if !isPath(name) {
		return nil
	}
	for end := len("//"); end < len(name); end++ {
		if name[end] == '/' {
			ancestors = append(ancestors, name[:end])
		}
	}
	return ancestors
}
