// Worker works under a lock, in steps of one second. It exits with 1 if the lock is held, and with
// 75 if it is lost.
package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"redlockd/examples/go/locks"
)

var (
	steps     = flag.Int("steps", 60, "seconds of work")
	ttl       = flag.Duration("ttl", 10*time.Second, "time that the lease lasts without a renewal")
	wait      = flag.Duration("wait", 0, "time to wait for a held lock")
	server    = flag.String("server", cmp.Or(os.Getenv("REDLOCKD_SERVER"), "http://127.0.0.1:50051"), "the proxies' URLs, separated by commas")
	caFile    = flag.String("ca-file", os.Getenv("REDLOCKD_CA_FILE"), "the CA of https:// proxies")
	tokenFile = flag.String("token-file", os.Getenv("REDLOCKD_TOKEN_FILE"), "a file with a bearer token")
)

func work(ctx context.Context, fencingToken uint64) error {
	for step := 1; step <= *steps && ctx.Err() == nil; step++ {
		fmt.Printf("step %d of %d with fencing token %d\n", step, *steps, fencingToken)
		select {
		case <-ctx.Done():
		case <-time.After(time.Second):
		}
	}
	return ctx.Err()
}

func run() error {
	if flag.NArg() != 1 {
		return errors.New("usage: worker [FLAGS] NAME")
	}
	client, err := newClient()
	if err != nil {
		return err
	}
	defer client.Close()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	return client.Hold(ctx, flag.Arg(0), *ttl, *wait, work)
}

func newClient() (*locks.Client, error) {
	var tlsConfig tls.Config
	if *caFile != "" {
		pem, err := os.ReadFile(*caFile)
		if err != nil {
			return nil, err
		}
		tlsConfig.RootCAs = x509.NewCertPool()
		if !tlsConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s has no PEM certificate", *caFile)
		}
	}

	var token []byte
	if *tokenFile != "" {
		var err error
		if token, err = os.ReadFile(*tokenFile); err != nil {
			return nil, err
		}
	}
	return locks.New(strings.Split(*server, ","), &tlsConfig, strings.TrimSpace(string(token)))
}

func main() {
	flag.Parse()
	switch err := run(); {
	case err == nil:
		fmt.Println("done")
	case errors.Is(err, locks.ErrHeld):
		fail(1, err)
	case errors.Is(err, locks.ErrLost):
		fail(75, locks.ErrLost)
	case errors.Is(err, context.Canceled):
		fail(130, "interrupted")
	default:
		fail(2, err)
	}
}

func fail(exitCode int, cause any) {
	fmt.Fprintln(os.Stderr, cause)
	os.Exit(exitCode)
}
