package redlockd

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"redlockd/clients/go/internal/testcluster"
)

// Tests of the numbered rules in docs/design/protocol/clients.md that need real sockets.

func mustLock(t testing.TB, client *Client, options Options) (context.Context, *Lease) {
	t.Helper()
	ctx, lease, err := client.Lock(context.Background(), "a", options)
	if err != nil {
		t.Fatal(err)
	}
	return ctx, lease
}

func expiryOf(lease *Lease) time.Duration {
	lease.held.mu.Lock()
	defer lease.held.mu.Unlock()
	return lease.held.end
}

func TestRule6RefusedConnectionDoesNotHideALoss(t *testing.T) {
	t.Parallel()
	other := newMock(t)
	other.on("Release", respondOK(`{"outcome": "RELEASE_OUTCOME_NOT_HELD"}`))
	client := connect(t, other.URL, "unix:"+filepath.Join(t.TempDir(), "missing"))
	err := client.Do(context.Background(), "a", Options{TTL: time.Minute}, func(_ context.Context, lease *Lease) error {
		lease.held.mu.Lock()
		defer lease.held.mu.Unlock()
		// Start the release at the proxy that does not listen.
		lease.held.last = lease.held.last.next
		return nil
	})
	if !errors.As(err, new(*Lost)) {
		t.Errorf("expected Lost, got %v", err)
	}
}

func TestRule7LateGrantIsReleased(t *testing.T) {
	t.Parallel()
	for _, wait := range []time.Duration{0, time.Minute} {
		proxy := newMock(t)
		proxy.on("Acquire", func(w http.ResponseWriter, r *http.Request) {
			// Blocks until the client half-closes the connection.
			<-r.Context().Done()
			grants("60s", "0s")(w, r)
		})
		ctx, cancel := context.WithCancel(context.Background())
		go func() {
			testcluster.Until(t, "a request", func() bool { return len(proxy.requests("Acquire")) > 0 })
			cancel()
		}()
		if _, _, err := connect(t, proxy.URL).Lock(ctx, "a", Options{Wait: wait}); !errors.Is(err, context.Canceled) {
			t.Errorf("%v", err)
		}
		testcluster.Until(t, "the release", func() bool { return len(proxy.requests("Release")) == 1 })
		if id := proxy.requests("Release")[0].text("lockId"); id != secretID {
			t.Errorf("released %q", id)
		}
	}
}

func TestRule9EchoedSecretsAreRedacted(t *testing.T) {
	t.Parallel()
	proxy := newMock(t)
	proxy.on("Release", respondWith(400, `{"code": "invalid_argument", "message": "bad `+secretID+` here"}`))
	_, lease := mustLock(t, connect(t, proxy.URL), Options{})
	if text := fmt.Sprint(lease.Release()); strings.Contains(text, secretID) || !strings.Contains(text, "bad *** here") {
		t.Error(text)
	}
}

func TestRule9SecretsAreNotPrinted(t *testing.T) {
	t.Parallel()
	proxy := newMock(t)
	token := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(token, []byte("\ufefftopsecret\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	client, err := New(Config{Servers: []string{proxy.URL}, TokenFile: token})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	_, lease := mustLock(t, client, Options{})
	// fmt cannot call Format on an unexported field, and prints the lease's own fields instead.
	holder := struct{ lease Lease }{Lease{held: &heldLock{lockID: lease.held.lockID}}}
	texts := []string{}
	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%d", "%x"} {
		texts = append(texts, fmt.Sprintf(verb, lease), fmt.Sprintf(verb, client), fmt.Sprintf(verb, &holder))
	}
	proxy.on("Renew", respondOK("{"))
	proxy.on("Release", respondOK(`{"outcome": 7}`))
	proxy.CloseClientConnections()
	proxy.Close()
	texts = append(texts, fmt.Sprint(lease.Release()))
	if text := strings.Join(texts, "\n"); strings.Contains(text, "topsecret") || strings.Contains(text, fmt.Sprintf("%x", "topsecret")) {
		t.Error(text)
	}
}
