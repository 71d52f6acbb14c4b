package gocronlock

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
	"redlockd/clients/go/redlockdtest"
)

// connectWithHook returns a client of a proxy that grants every request. The proxy calls the hook
// with the method and the body of each request before it responds.
func connectWithHook(t *testing.T, hook func(method, body string)) *redlockd.Client {
	responses := map[string]string{
		"Acquire": `{"granted": {"lockId": "secret", "fencingToken": "7", "validity": "240s"}}`,
		"Renew":   `{"renewed": {"validity": "240s"}}`,
		"Release": `{"outcome": "RELEASE_OUTCOME_RELEASED"}`,
		"Get":     `{"held": {"owner": "another host"}}`,
		"Check":   `{"status": "SERVING"}`,
	}
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		method := path.Base(r.URL.Path)
		body, _ := io.ReadAll(r.Body)
		hook(method, string(body))
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, responses[method])
	}))
	t.Cleanup(proxy.Close)
	client, err := redlockd.New(redlockd.Config{Servers: []string{proxy.URL}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client
}

func TestLockThatArrivesAfterThePeriodDoesNotStartTheJob(t *testing.T) {
	t.Parallel()
	releases := make(chan string, 100)
	client := connectWithHook(t, func(method, body string) {
		switch method {
		case "Acquire":
			time.Sleep(minDelayLimit)
		case "Release":
			releases <- body
		}
	})
	locker := NewLocker[Lock](client, redlockd.Options{AtMostEvery: minDelayLimit})
	if _, err := locker.Lock(context.Background(), "job"); !errors.As(err, new(*redlockd.Unavailable)) {
		t.Fatalf("expected Unavailable, got %v", err)
	}
	testcluster.Until(t, "the release", func() bool { return len(releases) > 0 })
	if release := <-releases; strings.Contains(release, "keepFor") {
		t.Errorf("the skipped job left a hold: %s", release)
	}
}

func TestDelayLimit(t *testing.T) {
	client := redlockdtest.New(t).Client()
	for limit, options := range map[time.Duration]redlockd.Options{
		time.Second:      {AtMostEvery: time.Millisecond},
		5 * time.Second:  {},
		time.Minute:      {AtMostEvery: time.Minute},
		61 * time.Minute: {AtMostEvery: time.Minute, Wait: time.Hour},
	} {
		if locker := NewLocker[Lock](client, options); locker.isLate(limit-1) || !locker.isLate(limit) {
			t.Errorf("the limit for %+v is not %v", options, limit)
		}
	}
}

func TestFiringFromBeforeTheElectionDoesNotRunAfterASlowLookup(t *testing.T) {
	t.Parallel()
	lookingUp, startLookup := context.WithCancel(context.Background())
	defer startLookup()
	elected, elect := context.WithCancel(context.Background())
	defer elect()
	client := connectWithHook(t, func(method, _ string) {
		switch method {
		case "Acquire":
			<-lookingUp.Done()
		case "Get":
			startLookup()
			time.Sleep(minDelayLimit)
			<-elected.Done()
		}
	})
	elector := NewElector(client, "schedulers", redlockd.Options{})
	defer elector.Close()
	outcome := make(chan error, 1)
	go func() { outcome <- elector.IsLeader(context.Background()) }()
	testcluster.Until(t, "the election", func() bool { return elector.state() == nil })
	elect()
	if err := <-outcome; err != errLate {
		t.Errorf("expected the firing to be skipped, got %v", err)
	}
	if err := elector.IsLeader(context.Background()); err != nil {
		t.Errorf("the next firing was skipped: %v", err)
	}
}
