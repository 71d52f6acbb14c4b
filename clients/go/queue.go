package redlockd

import (
	"container/heap"
	"time"
)

// queueEntry is the position of a lease in one leaseQueue.
type queueEntry struct {
	// lease is nil while the entry is not queued.
	lease *heldLock
	at    time.Duration
	index int
}

// leaseQueue is a min-heap of leases, ordered by a time on the lease clock.
type leaseQueue []*queueEntry

// set adds a lease's entry or changes its time. It removes the entry if at is [never].
func (q *leaseQueue) set(entry *queueEntry, lease *heldLock, at time.Duration) {
	isQueued := entry.lease != nil
	entry.lease, entry.at = lease, at
	switch {
	case at == never:
		if isQueued {
			heap.Remove(q, entry.index)
		}
		entry.lease = nil
	case isQueued:
		heap.Fix(q, entry.index)
	default:
		heap.Push(q, entry)
	}
}

// earliest returns the time of the first entry, or never if the queue is empty.
func (q leaseQueue) earliest() time.Duration {
	if len(q) == 0 {
		return never
	}
	return q[0].at
}

// popDue removes and returns the leases whose time is not after at, earliest first.
func (q *leaseQueue) popDue(at time.Duration) []*heldLock {
	var due []*heldLock
	for q.earliest() <= at {
		entry := (*q)[0]
		due = append(due, entry.lease)
		q.set(entry, nil, never)
	}
	return due
}

// leases returns a snapshot of all leases, in no particular order.
func (q leaseQueue) leases() []*heldLock {
	leases := make([]*heldLock, len(q))
	for i, entry := range q {
		leases[i] = entry.lease
	}
	return leases
}

// The methods below implement heap.Interface.

func (q leaseQueue) Len() int           { return len(q) }
func (q leaseQueue) Less(i, j int) bool { return q[i].at < q[j].at }

func (q leaseQueue) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].index, q[j].index = i, j
}

func (q *leaseQueue) Push(item any) {
	entry := item.(*queueEntry)
	entry.index = len(*q)
	*q = append(*q, entry)
}

func (q *leaseQueue) Pop() any {
	last := len(*q) - 1
	entry := (*q)[last]
	(*q)[last] = nil
	*q = (*q)[:last]
	return entry
}
