// The Go worker, with one goroutine per caller. ../README.md describes its protocol.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	redlockd "redlockd/clients/go"
)

const ttl = 10 * time.Second

// cycle acquires a lock, calls work with the fencing token, and releases the lock. The token is 0
// if the library has none. It returns false if the lock is held.
type cycle func(name string, work func(token uint64)) (isGranted bool, err error)

// sides holds the constructor of each side. redsync.go adds the peer, so that ../check can compile
// this file without downloading it.
var sides = map[string]func(proxy string, ports []string) cycle{
	"redlockd": connectRedlockd,
}

func connectRedlockd(proxy string, _ []string) cycle {
	client, err := redlockd.New(redlockd.Config{Servers: []string{proxy}})
	if err != nil {
		log.Fatal(err)
	}
	return func(name string, work func(uint64)) (bool, error) {
		_, lease, ok, err := client.TryLock(context.Background(), name, redlockd.Options{TTL: ttl})
		if !ok {
			return false, err
		}
		work(lease.Token())
		return true, lease.Release()
	}
}

// checkedLock is a lock name with the state that detects overlapping holders and non-increasing
// tokens.
type checkedLock struct {
	name      string
	isHeld    atomic.Bool
	lastToken uint64
}

// runCaller repeats the cycle until the deadline, and returns the number of grants.
func runCaller(run cycle, lock *checkedLock, isContended bool, deadline time.Time) (grants int64) {
	work := func(token uint64) {
		if lock.isHeld.Swap(true) {
			log.Fatalf("%s has two holders", lock.name)
		}
		if token != 0 && token <= lock.lastToken {
			log.Fatalf("%s: token %d follows %d", lock.name, token, lock.lastToken)
		}
		lock.lastToken = token
		if isContended {
			time.Sleep(2 * time.Millisecond)
		}
		lock.isHeld.Store(false)
	}
	for time.Now().Before(deadline) {
		switch isGranted, err := run(lock.name, work); {
		case err != nil:
			log.Fatalf("%s: %v", lock.name, err)
		case isGranted:
			grants++
		case !isContended:
			log.Fatalf("the free lock %s was refused", lock.name)
		}
	}
	return grants
}

func main() {
	run := sides[os.Args[1]](os.Args[2], os.Args[3:])
	var locks []*checkedLock
	for {
		var callers, names, milliseconds int
		if _, err := fmt.Scanln(&callers, &names, &milliseconds); err != nil {
			return
		}
		for len(locks) < names {
			locks = append(locks, &checkedLock{name: fmt.Sprint("bench/", len(locks))})
		}
		var grants atomic.Int64
		var running sync.WaitGroup
		started := time.Now()
		deadline := started.Add(time.Duration(milliseconds) * time.Millisecond)
		for index := range callers {
			running.Go(func() { grants.Add(runCaller(run, locks[index%names], names < callers, deadline)) })
		}
		running.Wait()
		fmt.Println(grants.Load(), time.Since(started).Nanoseconds())
	}
}
