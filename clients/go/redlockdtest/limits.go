package redlockdtest

import (
	"fmt"
	"strings"
	"time"
	"unicode"
)

// The limits of a proxy with the default configuration. Sizes are in bytes.
const (
	minTTL               = 10 * time.Millisecond
	defaultMaxTTL        = 5 * time.Minute
	maxHold              = 35 * 24 * time.Hour
	maxNameSize          = 512
	maxSemaphoreNameSize = 508
	maxOwnerSize         = 128
	maxReasonSize        = 256
	maxSlots             = 1000
	maxNames             = 64
	maxKeys              = 256
	maxTotalKeySize      = 16 << 10
)

// Each error in this file starts with the name of the field, which the client reads.

func checkAcquire(r request, maxTTL time.Duration) error {
	for _, err := range []error{
		checkNames(r), checkTTL(time.Duration(r.TTL), maxTTL), checkOptions(r),
		checkText("owner", r.Owner, maxOwnerSize), checkText("reason", r.Reason, maxReasonSize),
	} {
		if err != nil {
			return err
		}
	}
	return nil
}

func checkTTL(ttl, maxTTL time.Duration) error {
	if ttl < minTTL || ttl.Truncate(time.Millisecond) > maxTTL {
		return fmt.Errorf("ttl: %v is outside the range of %v to %v (limits.max_ttl)", ttl, minTTL, maxTTL)
	}
	return nil
}

func checkOptions(r request) error {
	switch isShared := r.Mode == modeShared; {
	case strings.Contains(r.Owner, ";"):
		return fmt.Errorf("owner: %q must not contain `;`", r.Owner)
	case r.Slots > maxSlots:
		return fmt.Errorf("slots: %d is outside the range of 1 to %d", r.Slots, maxSlots)
	case r.Slots > 1 && (isShared || r.Subtree || len(r.MoreNames) > 0):
		return fmt.Errorf("slots: a semaphore (%d slots) cannot be shared, a subtree or have more names", r.Slots)
	case r.Subtree && isShared:
		return fmt.Errorf("subtree: the lock on %q cannot be shared, because a subtree lock is exclusive", r.Name)
	case time.Duration(r.HoldFor) > maxHold:
		return fmt.Errorf("hold_for: %v is longer than 35 days (limits.max_hold)", time.Duration(r.HoldFor))
	case r.Slots > 1:
		return checkText("name", r.Name, maxSemaphoreNameSize)
	}
	return nil
}

func checkNames(r request) error {
	names := r.names()
	if len(names) > maxNames {
		return fmt.Errorf("more_names: the request has %d names; at most %d are allowed", len(names), maxNames)
	}
	isListed := make(map[string]bool)
	for _, name := range names {
		switch err := checkName(name); {
		case err != nil:
			return err
		case isListed[name]:
			return fmt.Errorf("more_names: %q appears twice; list each name once", name)
		case r.Subtree && !isPath(name):
			return fmt.Errorf("name: %q is not a path; a subtree lock needs a name such as //a/b", name)
		}
		isListed[name] = true
	}
	keys, size := keysOf(r, 0), 0
	for _, k := range keys {
		size += len(k.name)
	}
	if len(keys) > maxKeys || size > maxTotalKeySize {
		const format = "name: the names and their parent paths need %d keys of %d bytes; the limit is %d keys and %d bytes"
		return fmt.Errorf(format, len(keys), size, maxKeys, maxTotalKeySize)
	}
	return nil
}

func checkName(name string) error {
	if name == "" || strings.HasPrefix(name, reservedPrefix) {
		return fmt.Errorf("name: %q must not be empty or start with `%s`", name, reservedPrefix)
	}
	return checkText("name", name, maxNameSize)
}

func checkText(field, text string, maxSize int) error {
	if len(text) > maxSize {
		return fmt.Errorf("%s: the value has %d bytes; at most %d are allowed", field, len(text), maxSize)
	}
	if strings.IndexFunc(text, unicode.IsControl) >= 0 {
		return fmt.Errorf("%s: %q must not contain control characters", field, text)
	}
	return nil
}
