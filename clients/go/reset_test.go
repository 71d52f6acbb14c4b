//go:build unix

package redlockd

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/http"
	"syscall"
	"testing"
)

// isResetAfter runs send against a proxy that reads one request. It then cancels the request, or
// responds if response is not empty. It reports whether the client has reset the connection.
func isResetAfter(t *testing.T, scheme, response string, send func(context.Context, *Client, *proxy)) bool {
	ca := newAuthority(t, t.TempDir())
	certificate, key := ca.sign("proxy", &x509.Certificate{IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}})
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	client, err := New(Config{Servers: []string{scheme + "://" + listener.Addr().String()}, CAFile: ca.path("ca.crt")})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		defer client.Close()
		send(ctx, client, client.first.Load())
	}()

	plain, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	connection := plain
	if scheme == "https" {
		connection = tls.Server(plain, &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{certificate.Raw}, PrivateKey: key}}})
	}
	request, err := http.ReadRequest(bufio.NewReader(connection))
	if err != nil {
		t.Fatal(err)
	}
	_, _ = io.Copy(io.Discard, request.Body)

	if response == "" {
		cancel()
	} else {
		_, _ = io.WriteString(connection, response)
	}
	_, err = io.Copy(io.Discard, plain)
	return errors.Is(err, syscall.ECONNRESET)
}

func TestOnlyUnansweredRequestsOtherThanReleasesAreReset(t *testing.T) {
	t.Parallel()
	inBatch := func(attempts ...*attempt) func(context.Context, *Client, *proxy) {
		return func(ctx context.Context, _ *Client, via *proxy) {
			batch := &callBatch{}
			for _, current := range attempts {
				batch.calls = append(batch.calls, &batchedCall{encoded: []byte("{}"), attempt: current})
			}
			via.sendCalls(ctx, batch)
		}
	}
	acquire := func(ctx context.Context, _ *Client, via *proxy) { _, _ = via.acquire(ctx, acquireRequest{}) }

	for name, test := range map[string]struct {
		send     func(context.Context, *Client, *proxy)
		response string
		isReset  bool
	}{
		"acquire":          {send: acquire, isReset: true},
		"answered acquire": {send: acquire, response: "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"},
		"revocation": {isReset: true, send: func(ctx context.Context, client *Client, _ *proxy) {
			_, _ = client.ForceRelease(ctx, "a")
		}},
		"renewal": {isReset: true, send: func(ctx context.Context, _ *Client, via *proxy) {
			_, _ = via.renew(ctx, via.renewals, renewRequest{})
		}},
		"renewal batch": {isReset: true, send: func(ctx context.Context, _ *Client, via *proxy) {
			_, _ = via.renewBatch(ctx, []renewRequest{{}, {}})
		}},
		"release": {send: func(ctx context.Context, client *Client, via *proxy) {
			_, _ = client.sendRelease(ctx, via, endedLease{})
		}},
		"batch with an acquire": {send: inBatch(nil, &attempt{}), isReset: true},
		"batch of releases":     {send: inBatch(nil, nil)},
	} {
		for _, scheme := range []string{"http", "https"} {
			if isReset := isResetAfter(t, scheme, test.response, test.send); isReset != test.isReset {
				t.Errorf("%s over %s: reset is %v", name, scheme, isReset)
			}
		}
	}
}
