package main

import (
	"errors"
	"fmt"

	"github.com/go-redsync/redsync/v4"
	pools "github.com/go-redsync/redsync/v4/redis"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

// poolSize gives each of up to 512 callers its own connection to each node. Connections open on demand.
const poolSize = 512

func init() { sides["redsync"] = connectRedsync }

func connectRedsync(_ string, ports []string) cycle {
	var nodes []pools.Pool
	for _, port := range ports {
		nodes = append(nodes, goredis.NewPool(redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + port, PoolSize: poolSize})))
	}
	manager := redsync.New(nodes...)
	return func(name string, work func(uint64)) (bool, error) {
		mutex := manager.NewMutex(name, redsync.WithExpiry(ttl))
		var taken *redsync.ErrTaken
		var nodeTaken *redsync.ErrNodeTaken
		if err := mutex.TryLock(); errors.As(err, &taken) || errors.As(err, &nodeTaken) {
			return false, nil
		} else if err != nil {
			return false, err
		}
		work(0)
		if isReleased, err := mutex.Unlock(); !isReleased {
			return true, fmt.Errorf("failed to release the lock: %v", err)
		}
		return true, nil
	}
}
