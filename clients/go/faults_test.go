package redlockd

import (
	"context"
	"errors"
	"net"
	"net/http"
	"testing"
	"time"
)

// Tests of what the caller and a rival see after an outage or a failed proxy, on a virtual clock.

func TestOnlyAReleaseThatMayHaveRunHidesALoss(t *testing.T) {
	for name, test := range map[string]struct {
		// handler is nil if the connection attempt times out.
		handler http.HandlerFunc
		isLost  bool
	}{
		"no connection":          {nil, true},
		"resource_exhausted":     {respondWith(http.StatusTooManyRequests, `{"code": "resource_exhausted"}`), true},
		"a gateway's rate limit": {respondWith(http.StatusTooManyRequests, "<html>"), true},
		"a gateway error":        {respondWith(http.StatusBadGateway, "<html>"), false},
		"no response":            {hangs, false},
	} {
		simulate(t, func(t *testing.T, client *Client, first, second *mock) {
			_, lease := mustLock(t, client, Options{TTL: time.Minute})
			first.on("Release", test.handler)
			second.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
			if test.handler == nil {
				runUntil(now())
				pool := client.first.Load().calls
				pool.CloseIdleConnections()
				pool.DialContext = func(context.Context, string, string) (net.Conn, error) {
					time.Sleep(2 * callTimeout)
					return nil, context.DeadlineExceeded
				}
			}
			expectEqual(t, "lost after "+name, errors.Is(lease.Release(), ErrLost), test.isLost)
		})
	}
}

func TestWorkThatFailsInAnOutageEndsItsHoldOnceAProxyResponds(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, first, second *mock) {
		first.on("Acquire", grants("10s", "0s"))
		for _, method := range []string{"Renew", "Release"} {
			first.on(method, noQuorum)
			second.on(method, noQuorum)
		}
		_, lease := mustLock(t, client, Options{AtMostEvery: 24 * time.Hour})
		time.Sleep(15 * time.Second)
		expectEqual(t, "unconfirmed", errors.Is(lease.ReleaseAtOnce(), ErrUnavailable), true)
		time.Sleep(5 * time.Second)
		second.on("Release", nil)
		time.Sleep(time.Second)
		expectEqual(t, "release error", lease.Release(), nil)
		releases := second.requests("Release")
		expectEqual(t, "keepFor", releases[len(releases)-1].duration("keepFor"), 0)
	})
}

func TestAbandonIsRepeatedForTheRetryTimeout(t *testing.T) {
	for outage, releases := range map[time.Duration]int{5 * time.Second: 1, 15 * time.Second: 0} {
		simulate(t, func(t *testing.T, client *Client, first, second *mock) {
			first.on("Acquire", hangs)
			second.on("Acquire", noQuorum)
			lockAndCancel(t, client)
			first.on("Acquire", noQuorum)
			time.Sleep(outage)
			second.on("Acquire", nil)
			time.Sleep(5 * time.Second)
			expectEqual(t, "releases", len(second.requests("Release")), releases)
		})
	}
}

func TestHoldUntilReleasedRejectsOptionsThatCannotBeStored(t *testing.T) {
	simulate(t, func(t *testing.T, client *Client, _, _ *mock) {
		for _, options := range []Options{{}, {AtMostFor: time.Hour, Shared: true}} {
			options.HoldUntilReleased = true
			_, _, err := client.Lock(context.Background(), "a", options)
			expectEqual(t, "invalid", errors.Is(err, ErrInvalid), true)
		}
		_, lease := mustLock(t, client, Options{HoldUntilReleased: true, AtMostFor: time.Minute})
		expectEqual(t, "invalid downgrade", errors.Is(lease.Downgrade(context.Background()), ErrInvalid), true)
		expectEqual(t, "release error", lease.Release(), nil)
	})
}
