// Command scheduler is one instance of a gocron application. It runs until SIGTERM, and prints one
// line when a job starts and one when it ends: the job's name, "start" or "end", the fencing token,
// and the process ID.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/go-co-op/gocron/v2"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/gocronlock"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	client, err := redlockd.FromEnv()
	if err != nil {
		return err
	}
	defer client.Close()
	scheduler, err := gocron.NewScheduler()
	if err != nil {
		return err
	}
	// Both jobs fire more often than they take, so they would overlap without their locks.
	for name, options := range map[string]redlockd.Options{"frequent": {}, "daily": {AtMostEvery: 23 * time.Hour}} {
		locker := gocronlock.NewLocker[gocron.Lock](client, options)
		task := gocron.NewTask(work, locker, name)
		_, err := scheduler.NewJob(gocron.DurationRandomJob(20*time.Millisecond, 80*time.Millisecond), task,
			gocron.WithName(name), gocron.WithDistributedJobLocker(locker))
		if err != nil {
			return err
		}
	}
	scheduler.Start()
	<-ctx.Done()
	return scheduler.Shutdown()
}

func work(locker *gocronlock.Locker[gocron.Lock], name string) {
	_, lease, ok := locker.Lease(name)
	if !ok {
		log.Fatalf("job %s is running without a lease", name)
	}
	fmt.Println(name, "start", lease.Token(), os.Getpid())
	time.Sleep(100 * time.Millisecond)
	fmt.Println(name, "end", lease.Token(), os.Getpid())
}
