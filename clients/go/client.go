// Package redlockd is a client for redlockd, a distributed lock service.
//
//	client, err := redlockd.FromEnv()
//	...
//	ctx, lease, err := client.Lock(ctx, "orders/42", redlockd.Options{Wait: 5 * time.Second})
//	if err != nil {
//		return err
//	}
//	defer lease.Release()
//	return work(ctx, lease.Token())
//
// Leases are renewed in the background. If a lease cannot be renewed, the context that Lock returns
// is canceled before another client can acquire the lock. To rule out late writes as well, send the
// fencing token with every read and write, and have the protected resource reject lower tokens.
package redlockd

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// Config holds the proxy addresses and credentials of a client. Zero values select the defaults.
type Config struct {
	// Servers lists the proxies, nearest first. All must use the same nodes. An address is
	// http://host:port, https://host:port, unix:/path or host:port. Default:
	// http://127.0.0.1:50051.
	//
	// host:port means https if CAFile, CertFile or TLS is set, and otherwise http. With only
	// TokenFile, it must be a loopback address.
	Servers []string
	// CAFile is a PEM file with the CA certificates that verify https:// proxies. Default: the
	// system's CAs.
	CAFile string
	// CertFile and KeyFile are PEM files with the client's TLS certificate and private key.
	CertFile, KeyFile string
	// TokenFile is a file with the bearer token that authenticates the client.
	TokenFile string
	// ServerName is the name to expect in the proxies' certificates. Default: the host in each
	// address.
	ServerName string
	// TLS is the base configuration for https:// proxies. CAFile, CertFile, KeyFile and ServerName
	// override the corresponding fields. NextProtos is ignored, because the client uses HTTP/1.1.
	// Default: TLS 1.2 or later.
	TLS *tls.Config
	// Owner is the label that identifies this client as a lock's holder. Default: user@host:pid.
	Owner string
	// OnRenewalError is called for each failed renewal attempt, for example to log it. The client
	// keeps retrying until the lease is lost. The error contains no secret. Each call runs in its own
	// goroutine, and a panic in it is ignored. Default: none.
	OnRenewalError func(name string, err error)
	// NoBatching sends each acquire and release in its own request. Renewals are still combined.
	NoBatching bool
}

// Client acquires locks through a list of proxies. It is safe for concurrent use.
type Client struct {
	// first is the proxy that new requests try first. It advances when a request fails there.
	first atomic.Pointer[proxy]
	owner string
	clock leaseClock
	// skipsRetries makes calls fail at the first error. Only the test double sets it.
	skipsRetries bool

	onRenewalError func(name string, err error)
	// runningHooks counts the calls of onRenewalError that have not returned.
	runningHooks atomic.Int32

	// Close cancels open when it starts, acquires 2 s later, and calls when it finishes or times out.
	// Abandon requests complete within acquires, and releases within calls.
	open, acquires, calls                   context.Context
	cancelOpen, cancelAcquires, cancelCalls context.CancelFunc
	closeOnce                               sync.Once
	// renewer tracks renewLoop, and work tracks all other calls and goroutines that Close waits for.
	renewer, work sync.WaitGroup

	// mu must be locked before the mutex of a heldLock.
	mu sync.Mutex
	// isClosed rejects new leases. isStopped is set later, when Close stops waiting for new releases.
	isClosed, isStopped bool
	// closedAt is the time at which isClosed was set.
	closedAt time.Duration
	// periodicWork maps the lock of each running Do call with AtMostEvery to the end of its period.
	periodicWork map[*heldLock]time.Duration
	// ticks has every lease that needs a tick, ordered by the time of that tick.
	ticks leaseQueue
	// joins has the leases whose next renewal is a regular one, ordered by the time from which they
	// join the regular renewal of another lease.
	joins leaseQueue
	// isRenewing reports whether renewLoop is running. Its next tick is at nextCheck.
	isRenewing bool
	nextCheck  time.Duration
	// wake makes renewLoop tick before nextCheck.
	wake chan struct{}
}

// FromEnv creates a client from the environment variables that the redlockd command line uses:
// REDLOCKD_SERVER (a comma-separated list), REDLOCKD_CA_FILE, REDLOCKD_CERT_FILE,
// REDLOCKD_KEY_FILE, REDLOCKD_TOKEN_FILE and REDLOCKD_SERVER_NAME.
func FromEnv() (*Client, error) {
	config := Config{
		CAFile:     os.Getenv("REDLOCKD_CA_FILE"),
		CertFile:   os.Getenv("REDLOCKD_CERT_FILE"),
		KeyFile:    os.Getenv("REDLOCKD_KEY_FILE"),
		TokenFile:  os.Getenv("REDLOCKD_TOKEN_FILE"),
		ServerName: os.Getenv("REDLOCKD_SERVER_NAME"),
	}
	if servers := os.Getenv("REDLOCKD_SERVER"); servers != "" {
		config.Servers = []string{servers}
	}
	return New(config)
}

// New creates a client, which connects on first use. Any error is an *Invalid.
func New(config Config) (*Client, error) {
	if len(config.Servers) == 0 {
		config.Servers = []string{defaultServer}
	}
	credentials := &credentials{
		caFile: config.CAFile, certFile: config.CertFile, keyFile: config.KeyFile,
		tokenFile: config.TokenFile, serverName: config.ServerName, base: config.TLS.Clone(),
	}
	addresses, err := parseAddresses(config.Servers, credentials)
	if err != nil {
		return nil, err
	}
	if err := credentials.check(); err != nil {
		return nil, err
	}
	client := &Client{
		owner: config.Owner, onRenewalError: config.OnRenewalError,
		wake: make(chan struct{}, 1), periodicWork: make(map[*heldLock]time.Duration),
	}
	if client.owner == "" {
		client.owner = defaultOwner()
	}
	client.open, client.cancelOpen = context.WithCancel(context.Background())
	client.calls, client.cancelCalls = context.WithCancel(context.Background())
	client.acquires, client.cancelAcquires = context.WithCancel(client.calls)
	client.first.Store(newProxyRing(addresses, credentials, config.NoBatching))
	return client, nil
}

// Lock acquires a lock. The returned context is canceled when the lease is lost or released, or
// when ctx is done. After a loss, its context.Cause wraps the *Lost. Canceling ctx does not release
// the lease. On error, Lock returns ctx itself.
//
// The error is a *Contended, *Unavailable, *NotAllowed or *Invalid, or it matches ctx.Err()
// according to errors.Is. With [Options.Reentrant], it is a *Lost if the enclosing lease is lost.
func (c *Client) Lock(ctx context.Context, name string, options Options) (context.Context, *Lease, error) {
	if err := options.check(name); err != nil {
		return ctx, nil, err
	}
	if options.Reentrant {
		if nested, lease, err := c.reenter(ctx, name, options); lease != nil || err != nil {
			return nested, lease, err
		}
	}
	if !c.enter() {
		return ctx, nil, errClosed()
	}
	defer c.work.Done()
	options = options.withDefaults(c.owner)
	grant, err := c.acquire(ctx, name, options)
	if err != nil {
		return ctx, nil, err
	}
	held, lease := c.newLease(ctx, grant, name, options)
	if lease == nil {
		c.run(func() { c.discard(grant) })
		return ctx, nil, errClosed()
	}
	return withLease(held, lease, options.And), lease, nil
}

// TryLock is like [Client.Lock], but returns ok = false and no error if another client holds the
// lock. An unreachable service is still an error.
func (c *Client) TryLock(ctx context.Context, name string, options Options) (held context.Context, lease *Lease, ok bool, err error) {
	held, lease, err = c.Lock(ctx, name, options)
	if _, isContended := err.(*Contended); isContended {
		return held, nil, false, nil
	}
	return held, lease, err == nil, err
}

// Do runs work while holding a lock and then releases the lock. If work fails, the lock is freed
// immediately despite [Options.AtMostEvery], so that another client can try.
//
// Do returns the error from [Client.Lock] or from work. It returns a *Lost if the lease was lost
// and work either succeeded or failed only because its context was canceled.
func (c *Client) Do(ctx context.Context, name string, options Options, work func(context.Context, *Lease) error) error {
	held, lease, err := c.Lock(ctx, name, options)
	if err != nil {
		return err
	}
	if options.AtMostEvery > 0 && !lease.isNested {
		return c.runPeriodicWork(lease.held, options.AtMostEvery, func() error { return runWork(ctx, held, lease, work) })
	}
	return runWork(ctx, held, lease, work)
}

// runWork runs work with the lease's context, held, and releases the lease. ctx is the caller's context.
func runWork(ctx, held context.Context, lease *Lease, work func(context.Context, *Lease) error) error {
	hasSucceeded := false
	defer func() {
		// The work may have panicked.
		if !hasSucceeded {
			_ = lease.ReleaseAtOnce()
		}
	}()
	err := work(held, lease)
	if hasSucceeded = err == nil; hasSucceeded {
		// Ignore a failed release, which continues in the background.
		_ = lease.Release()
		return lease.Err()
	}
	if lost := lease.Err(); lost != nil && ctx.Err() == nil && errors.Is(err, context.Canceled) {
		return lost
	}
	return err
}

// Format implements fmt.Formatter. For every verb, it prints only the current proxy's address.
func (c *Client) Format(to fmt.State, _ rune) { fmt.Fprint(to, "client of "+c.first.Load().String()) }
