package both

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/redigo"
	"github.com/gomodule/redigo/redis"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
)

const (
	name = "orders/42"
	long = 4 * time.Minute
)

// workers takes one lock in each stage of the move.
type workers struct {
	*testing.T
	pool   *redis.Pool
	client *redlockd.Client
}

func startWorkers(t *testing.T) workers {
	cluster := testcluster.Start(t)
	client, err := redlockd.New(redlockd.Config{Servers: []string{cluster.URL}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)

	dial := func() (redis.Conn, error) { return redis.DialURL(cluster.Nodes[0].URL) }
	return workers{t, &redis.Pool{Dial: dial}, client}
}

func (w workers) mutex() *redsync.Mutex {
	return redsync.New(redigo.NewPool(w.pool)).NewMutex(name, redsync.WithExpiry(long), redsync.WithTries(1))
}

func (w workers) inRedis(work func()) error {
	mutex := w.mutex()
	if err := mutex.Lock(); err != nil {
		return err
	}
	defer mutex.Unlock()
	work()
	return nil
}

func (w workers) inBoth(wait time.Duration, work func()) error {
	return Do(w.Context(), w.mutex(), w.client, wait, func(context.Context) error {
		work()
		return nil
	})
}

func (w workers) inRedlockd(wait time.Duration, work func()) error {
	return w.client.Do(w.Context(), name, redlockd.Options{TTL: long, Wait: wait}, func(context.Context, *redlockd.Lease) error {
		work()
		return nil
	})
}

func (w workers) overlap() { w.Error("two workers ran at once") }

func (w workers) expect(err, want error) {
	w.Helper()
	if !errors.Is(err, want) {
		w.Errorf("the error is %v, want %v", err, want)
	}
}

func (w workers) expectTaken(err error) {
	w.Helper()
	if _, isTaken := errors.AsType[*redsync.ErrTaken](err); !isTaken {
		w.Errorf("the error is %v, want ErrTaken", err)
	}
}

func TestBothExcludesEveryStageAndLeavesNoLock(t *testing.T) {
	w := startWorkers(t)

	w.expect(w.inBoth(time.Minute, func() {
		w.expectTaken(w.inRedis(w.overlap))
		w.expectTaken(w.inBoth(0, w.overlap))
		w.expect(w.inRedlockd(0, w.overlap), redlockd.ErrContended)
	}), nil)

	w.expect(w.inRedlockd(time.Minute, func() { w.expect(w.inBoth(0, w.overlap), redlockd.ErrContended) }), nil)
	w.expect(w.inRedis(func() { w.expectTaken(w.inBoth(0, w.overlap)) }), nil)
}

func TestWorkDoesNotStartIfTheMutexEndedDuringTheWait(t *testing.T) {
	w := startWorkers(t)
	connection := w.pool.Get()
	defer connection.Close()
	result := make(chan error, 1)

	w.expect(w.inRedlockd(time.Minute, func() {
		go func() { result <- w.inBoth(time.Minute, w.overlap) }()
		testcluster.Until(t, "the waiter's mutex", func() bool {
			wasDeleted, _ := redis.Bool(connection.Do("DEL", name))
			return wasDeleted
		})
		w.expect(w.mutex().Lock(), nil)
	}), nil)

	w.expect(<-result, redsync.ErrExtendFailed)
}
