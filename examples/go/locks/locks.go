// Package locks holds a redlockd lock with a generated gRPC stub. Copy it into your application.
//
//	err := client.Hold(ctx, "orders/42", 10*time.Second, 30*time.Second,
//		func(ctx context.Context, fencingToken uint64) error {
//			return store(ctx, order, fencingToken)
//		})
package locks

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "redlockd/examples/go/redlockv1"
)

const (
	callTimeout   = 2 * time.Second  // beyond the call's own wait
	maxWait       = 10 * time.Second // of one request, so that a load balancer does not end it
	outageTimeout = 10 * time.Second // how long an acquire retries errors after its wait has ended
	retryInterval = 100 * time.Millisecond
)

var (
	// ErrHeld means that another caller still held the lock when the wait ended.
	ErrHeld = errors.New("the lock is held")
	// ErrLost means that the lease has ended or is about to, so another caller may get the lock.
	ErrLost = errors.New("the lease is lost")
)

// Client has one connection per proxy. Goroutines can share it.
type Client struct {
	conns   []*grpc.ClientConn
	token   string
	current atomic.Int64 // the index of the proxy that gets the next call
}

// New returns a client for proxies such as http://HOST:PORT, or https://HOST:PORT for TLS.
// A nil tlsConfig trusts the system's CAs, and the bearer token may be empty.
func New(proxies []string, tlsConfig *tls.Config, token string) (*Client, error) {
	client := &Client{token: token}
	for _, url := range proxies {
		conn, err := connect(url, tlsConfig)
		if err != nil {
			client.Close()
			return nil, err
		}
		client.conns = append(client.conns, conn)
	}
	return client, nil
}

func connect(url string, tlsConfig *tls.Config) (*grpc.ClientConn, error) {
	security := credentials.NewTLS(tlsConfig)
	scheme, address, _ := strings.Cut(url, "://")
	if scheme == "http" {
		security = insecure.NewCredentials()
	} else if scheme != "https" {
		return nil, fmt.Errorf("the proxy address %q must start with http:// or https://", url)
	}

	// Reconnect soon after a proxy's restart. The default backoff grows to two minutes.
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: 5 * time.Second}
	reconnect.Backoff.MaxDelay = time.Second
	// Close the connection to a proxy that hangs or has lost power. 10 s is grpc-go's minimum.
	pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}

	return grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(security),
		grpc.WithConnectParams(reconnect), grpc.WithKeepaliveParams(pings), grpc.WithNoProxy())
}

// Close closes the connections. Call it after every Hold has returned.
func (c *Client) Close() {
	for _, conn := range c.conns {
		conn.Close()
	}
}

// Hold runs work under a lock. If the lease is lost, it cancels work's context and returns ErrLost.
// The work must send the fencing token with every read and write.
func (c *Client) Hold(ctx context.Context, name string, ttl, wait time.Duration,
	work func(ctx context.Context, fencingToken uint64) error) (err error) {
	held, err := c.acquire(ctx, name, ttl, wait)
	if err != nil {
		return err
	}
	if held.timeLeft() <= 0 {
		c.release(held)
		return ErrLost
	}

	// The renewals continue after ctx is cancelled, until the work has returned.
	workCtx, stopWork := context.WithCancelCause(ctx)
	renewCtx, stopRenewing := context.WithCancel(context.Background())
	var renewer sync.WaitGroup
	var isLost bool
	renewer.Go(func() {
		isLost = !c.renew(renewCtx, held)
		stopWork(ErrLost)
	})

	defer func() {
		stopRenewing()
		renewer.Wait()
		if wasHeld := c.release(held); isLost || !wasHeld {
			err = errors.Join(ErrLost, err)
		}
	}()
	return work(workCtx, held.fencingToken)
}

type lease struct {
	lockID       string // a secret
	fencingToken uint64
	ttl          time.Duration
	expiry       time.Time
}

func newLease(granted *pb.Granted, sent time.Time, ttl time.Duration) *lease {
	return &lease{granted.LockId, granted.GetFencingToken(), ttl, expiry(sent, granted.ServedFor, granted.Validity)}
}

// expiry returns a lease's end. It counts from before the request, because a response can be delayed.
func expiry(sent time.Time, servedFor, validity *durationpb.Duration) time.Time {
	return sent.Add(servedFor.AsDuration() + validity.AsDuration())
}

// timeLeft returns the time until the work must stop, which is a fifth of the TTL before the expiry.
func (l *lease) timeLeft() time.Duration {
	return time.Until(l.expiry) - l.ttl/5
}

func (c *Client) acquire(ctx context.Context, name string, ttl, wait time.Duration) (*lease, error) {
	// With the same request ID and a higher attempt number, a retry at any proxy takes over a grant
	// whose response was lost.
	host, _ := os.Hostname()
	owner := fmt.Sprintf("%s:%d", host, os.Getpid())
	request := &pb.AcquireRequest{Name: name, Ttl: durationpb.New(ttl), Owner: owner, RequestId: []byte(rand.Text())}

	for started := time.Now(); ; {
		// Split a long wait. Waited and FurtherWait keep the caller's place in the queue.
		sent := time.Now()
		waited := sent.Sub(started)
		left := max(0, wait-waited)
		thisWait := min(left, maxWait)
		request.Attempt++
		request.Wait = durationpb.New(thisWait)
		request.FurtherWait = durationpb.New(left - thisWait)
		if request.Attempt > 1 {
			request.Waited = durationpb.New(waited)
		}

		response, err := call(ctx, c, pb.LockServiceClient.Acquire, request, thisWait+callTimeout)
		mayRetry := time.Since(started)-outageTimeout < wait
		switch {
		case err != nil && mayRetry && !isPermanent(err) && sleep(ctx, retryInterval):
			// The next attempt goes to the next proxy.
		case err != nil:
			c.abandon(request)
			return nil, cmp.Or(ctx.Err(), err)
		case response.GetGranted() != nil:
			return newLease(response.GetGranted(), sent, ttl), nil
		case response.GetContended().GetHeldBySameRequest() && mayRetry:
			// A service mesh has resent this attempt, and its first copy is the holder.
		case left <= maxWait:
			return nil, fmt.Errorf("%w by %s", ErrHeld, cmp.Or(response.GetContended().GetOwner(), "another caller"))
		}
	}
}

// isPermanent reports whether a retry cannot fix an error.
func isPermanent(err error) bool {
	code := status.Code(err)
	return code == codes.InvalidArgument || code == codes.Unauthenticated || code == codes.PermissionDenied
}

// abandon leaves the wait queue, and releases a grant that never arrived. If that fails, the grant expires.
func (c *Client) abandon(request *pb.AcquireRequest) {
	request.Abandon, request.Wait, request.FurtherWait = true, nil, nil
	for range c.conns {
		request.Attempt++
		sent := time.Now()
		response, err := call(context.Background(), c, pb.LockServiceClient.Acquire, request, callTimeout)
		if granted := response.GetGranted(); granted != nil {
			c.release(newLease(granted, sent, request.Ttl.AsDuration()))
		}
		if err == nil {
			return
		}
	}
}

// renew renews a lease until ctx is cancelled. It returns false as soon as the lease is lost.
func (c *Client) renew(ctx context.Context, l *lease) bool {
	request := &pb.RenewRequest{LockId: l.lockID, Ttl: durationpb.New(l.ttl)}
	for pause := l.timeLeft() / 3; sleep(ctx, pause) && l.timeLeft() > 0; {
		// If this proxy hangs, half of the time remains for the next one.
		sent := time.Now()
		response, err := call(ctx, c, pb.LockServiceClient.Renew, request, min(callTimeout, l.timeLeft()/2))
		if err != nil {
			pause = min(retryInterval, l.timeLeft()) // a failure does not shorten the lease
			continue
		}

		renewed := response.GetRenewed()
		if renewed == nil {
			return false
		}
		if end := expiry(sent, renewed.ServedFor, renewed.Validity); end.After(l.expiry) {
			l.expiry = end
		}
		pause = l.timeLeft() / 3
	}
	return l.timeLeft() > 0
}

// release retries a release until the lease expires. It returns false if the lease had already ended.
func (c *Client) release(l *lease) bool {
	request := &pb.ReleaseRequest{LockId: l.lockID}
	for isRetry := false; ; isRetry = true {
		response, err := call(context.Background(), c, pb.LockServiceClient.Release, request, callTimeout)
		if err == nil {
			// A failed call may have released the lock, so a retry can get NOT_HELD.
			return isRetry || response.Outcome == pb.ReleaseOutcome_RELEASE_OUTCOME_RELEASED
		}
		if time.Now().After(l.expiry) {
			return true
		}
		time.Sleep(retryInterval)
	}
}

// call calls the current proxy. After a failure, the next proxy becomes the current one.
func call[Request, Response any](ctx context.Context, c *Client,
	method func(pb.LockServiceClient, context.Context, Request, ...grpc.CallOption) (Response, error),
	request Request, timeout time.Duration) (Response, error) {
	callCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if c.token != "" {
		callCtx = metadata.AppendToOutgoingContext(callCtx, "authorization", "Bearer "+c.token)
	}

	index := c.current.Load()
	response, err := method(pb.NewLockServiceClient(c.conns[index]), callCtx, request)
	if err != nil && ctx.Err() == nil {
		c.current.Store((index + 1) % int64(len(c.conns)))
	}
	return response, err
}

// sleep pauses for a duration. It returns false if ctx is cancelled first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
