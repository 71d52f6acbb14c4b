package redlockd

import (
	"context"
	"math/rand/v2"
	"strings"
	"time"
)

const (
	minBackoff     = 10 * time.Millisecond
	defaultBackoff = 100 * time.Millisecond
	maxBackoff     = time.Second
)

// passOver makes new requests skip a proxy that has failed, and returns the next proxy.
func (c *Client) passOver(failed *proxy) *proxy {
	c.first.CompareAndSwap(failed, failed.next)
	return failed.next
}

// callAnyProxy runs call at one proxy after another, starting with first, until it returns anything
// but an *Unavailable. It gives up once every proxy has failed and the timeout has passed.
func (c *Client) callAnyProxy(ctx context.Context, first *proxy, timeout time.Duration, call func(*proxy) error) error {
	deadline := c.clock.now() + timeout
	var errs proxyErrors
	for proxy := first; ; proxy = c.passOver(proxy) {
		err := call(proxy)
		failed, isRetryable := err.(*Unavailable)
		if !isRetryable {
			return err
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		delay := errs.add(proxy, failed)
		if delay > 0 && (c.clock.now()+delay >= deadline || c.skipsRetries) {
			return errs.combined()
		}
		sleep(ctx, delay)
	}
}

// proxyErrors records the last error from each proxy that one operation has tried.
type proxyErrors struct {
	proxies []*proxy
	details map[*proxy]string
}

// add records an error and returns the delay before the next attempt. The delay is 0 until every
// proxy has failed.
func (t *proxyErrors) add(at *proxy, err error) time.Duration {
	if t.details == nil {
		t.details = make(map[*proxy]string)
	}
	if !t.has(at) {
		t.proxies = append(t.proxies, at)
	}
	var hint time.Duration
	t.details[at] = strings.TrimPrefix(err.Error(), "redlockd: ")
	if failed, ok := err.(*Unavailable); ok {
		t.details[at], hint = failed.Detail, failed.retryAfter
	}
	if !t.has(at.next) {
		return 0
	}
	return backoff(hint)
}

func (t *proxyErrors) has(at *proxy) bool {
	_, isKnown := t.details[at]
	return isKnown
}

// String lists the last error from each proxy.
func (t *proxyErrors) String() string {
	details := make([]string, 0, len(t.proxies))
	for _, proxy := range t.proxies {
		details = append(details, t.details[proxy])
	}
	return strings.Join(details, "; ")
}

func (t *proxyErrors) combined() *Unavailable { return &Unavailable{Detail: t.String()} }

// backoff returns a retry delay based on a proxy's hint, or on a default if the hint is 0. Jitter
// keeps clients from all retrying at once.
func backoff(hint time.Duration) time.Duration {
	if hint == 0 {
		hint = defaultBackoff
	}
	hint = min(maxBackoff, max(minBackoff, hint))
	return hint/2 + rand.N(hint/2)
}

// sleep waits for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}
