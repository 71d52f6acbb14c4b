package redlockdtest

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
)

// These tests send the same calls to the double and to a real proxy, and compare the results.

// transcript records the results of one client's calls.
type transcript struct {
	client *redlockd.Client
	lines  []string
}

func (s *transcript) record(call string, err error) {
	result := fmt.Sprintf("%T", err)
	if contended := new(redlockd.Contended); errors.As(err, &contended) {
		result = fmt.Sprintf("%s held by %q, hold %v, reason %q", contended.Name, contended.Owner, contended.HoldLeft > 0, contended.Reason)
	}
	s.lines = append(s.lines, fmt.Sprintf("%.200s: %s", call, result))
}

// lock returns nil if the lock is not granted.
func (s *transcript) lock(name string, options options) *redlockd.Lease {
	if options.TTL == 0 {
		options.TTL = time.Minute
	}
	_, lease, err := s.client.Lock(background, name, options)
	s.record(fmt.Sprintf("Lock(%.20q, %+v)", name, options), err)
	return lease
}

func (s *transcript) try(name string, options options) {
	if lease := s.lock(name, options); lease != nil {
		s.record("ReleaseAtOnce", lease.ReleaseAtOnce())
	}
}

func (s *transcript) leader(name string) {
	owner, isLed, err := s.client.Leader(background, name)
	s.record(fmt.Sprintf("Leader(%q) = %q, %v", name, owner, isLed), err)
}

func manyNames(count int, format string) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprintf(format, i))
	}
	return names
}

func recordLimits(s *transcript) {
	text := func(size int) string { return strings.Repeat("x", size) }
	for _, name := range []string{
		"", "redlockd:a", "a\n", "a\u0085", "//", "//a/", "//a//b", "/a", text(508), text(509), text(512), text(513),
		"/" + strings.Repeat("/a", 100), "/" + strings.Repeat("/a", 130),
	} {
		s.try(name, options{})
		s.try(name, options{Slots: 2})
		s.try(name, options{Subtree: true})
		s.try("other", options{And: []string{name}})
		s.leader(name)
	}
	for _, options := range []options{
		{TTL: 9 * time.Millisecond}, {TTL: 5 * time.Minute}, {TTL: 5*time.Minute + time.Millisecond},
		{Owner: "a;b"}, {Owner: "\t"}, {Owner: text(128)}, {Owner: text(129)},
		{Reason: "a;b"}, {Reason: "\t"}, {Reason: text(256)}, {Reason: text(257)},
		{Slots: 1000}, {Slots: 1001}, {Slots: 1, Shared: true}, {Slots: 2, Shared: true}, {Slots: 2, Subtree: true},
		{Slots: 2, And: []string{"b"}}, {Slots: 2, AtMostEvery: time.Hour}, {Shared: true, Subtree: true},
		{AtMostEvery: maxHold}, {AtMostEvery: maxHold + time.Second}, {AtMostEvery: time.Hour, TTL: 10 * time.Minute},
		{And: []string{"//limits"}}, {And: manyNames(63, "%d")}, {And: manyNames(64, "%d")},
		{And: manyNames(40, text(500)+"%d")}, {And: manyNames(60, "//%d/a/b/c/d")},
	} {
		s.try("//limits", options)
	}
	_, _, err := s.client.Attach(background, "malformed", options{})
	s.record("Attach", err)
}

// recordConflicts tries every kind of lock beside every kind of lease, before and after a downgrade.
func recordConflicts(s *transcript) {
	kinds := []options{{}, {Shared: true}, {Subtree: true}, {And: []string{"also"}}}
	for _, held := range kinds {
		held.Owner = "holder"
		lease := s.lock("//a/b", held)
		for range 2 {
			for _, name := range []string{"//a", "//a/b", "//a/b/c", "//a/c"} {
				s.leader(name)
				for _, wanted := range kinds {
					s.try(name, wanted)
				}
			}
			s.record("Downgrade", lease.Downgrade(background))
		}
		s.record("Release", lease.Release())
	}
}

func recordSemaphores(s *transcript) {
	// The owners are equal, because a proxy reports any holder of a full semaphore.
	s.lock("pool", options{Owner: "worker"})
	second := s.lock("pool", options{Owner: "worker", Slots: 2})
	s.try("pool", options{Slots: 2})
	s.try("pool", options{Slots: 3})
	s.try("pool#1", options{})
	s.leader("pool")
	lockID, err := second.Detach()
	s.record(fmt.Sprint("Detach of slot ", second.Slot()), err)
	_, attached, err := s.client.Attach(background, lockID, options{TTL: time.Hour})
	s.record(fmt.Sprintf("Attach = %v, above max_ttl: %v", attached, attached.ValidFor() > defaultMaxTTL), err)
}

func recordHolds(s *transcript) {
	for _, period := range []time.Duration{4 * time.Minute, time.Hour} {
		name := period.String()
		lease := s.lock(name, options{AtMostEvery: period, Owner: "job", Reason: "report"})
		s.try(name, options{})
		s.record("Release", lease.Release())
		s.try(name, options{})
		s.try(name, options{Shared: true})
		s.try("first", options{And: []string{name}})
		s.leader(name)
	}
	s.record("Release", s.lock("//jobs/report", options{AtMostEvery: time.Hour}).Release())
	s.try("//jobs", options{Subtree: true})
}

func recordForcedReleases(s *transcript) {
	force := func(name string) {
		wasHeld, err := s.client.ForceRelease(background, name)
		s.record(fmt.Sprintf("ForceRelease(%q) = %v", name, wasHeld), err)
	}
	force("")

	for i, kind := range []options{{}, {Shared: true}, {Subtree: true}, {Slots: 2}, {And: []string{"second"}}, {AtMostEvery: time.Hour}} {
		name := fmt.Sprint("//forced", i)
		lease := s.lock(name, kind)
		s.lock(name, options{Shared: kind.Shared, Slots: kind.Slots})
		force(name + "/child")
		force(name)
		force(name)
		// The wait lets a proxy finish on its slowest node.
		s.try(name, options{Subtree: true, Wait: time.Minute})
		s.leader(name + "#1")
		// A proxy may have given this lease any slot.
		if kind.Slots == 0 {
			s.record("Release of "+name, lease.Release())
		}
	}

	for _, period := range []time.Duration{time.Minute, time.Hour} {
		s.record("Release", s.lock("period", options{AtMostEvery: period}).Release())
		force("period")
		s.leader("period")
	}
}

func TestForceReleaseFreesTheLockOfAnotherOwner(t *testing.T) {
	service := New(t)
	service.Hold("a", "another host")

	for _, want := range []bool{true, false} {
		wasHeld, err := service.Client().ForceRelease(background, "a")
		if wasHeld != want || err != nil || service.IsHeld("a") {
			t.Errorf("ForceRelease = %v, %v; want %v and a free lock", wasHeld, err, want)
		}
	}
}

func TestDoubleRespondsLikeAProxy(t *testing.T) {
	url := testcluster.Start(t, "--nodes-timeout", "2s", "--fencing-timeout", "2s").URL
	client, err := redlockd.New(redlockd.Config{Servers: []string{url}})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	proxy, double := &transcript{client: client}, &transcript{client: New(t).Client()}
	for _, record := range []func(*transcript){recordLimits, recordConflicts, recordSemaphores, recordHolds, recordForcedReleases} {
		record(proxy)
		record(double)
	}
	for i, want := range proxy.lines {
		if double.lines[i] != want {
			t.Fatalf("result %d differs:\nproxy:  %s\ndouble: %s", i, want, double.lines[i])
		}
	}
}
