package redlockd_test

import (
	"strings"
	"testing"
	"time"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
	"redlockd/clients/go/redlockdtest"
)

func TestBestEffortTokenInTheDouble(t *testing.T) {
	t.Parallel()
	service := redlockdtest.New(t)
	checkCounterOutage(pair{t, service.Client(), service.Client()}, func() { service.SetCounterUnavailable(true) })
}

func TestBestEffortTokenAtAProxy(t *testing.T) {
	t.Parallel()
	cluster := testcluster.Start(t)
	client, err := redlockd.New(redlockd.Config{Servers: []string{cluster.URL}})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	checkCounterOutage(pair{t, client, client}, cluster.Counter.Kill)
}

func checkCounterOutage(p pair, stopCounter func()) {
	required := options{TTL: time.Minute, Wait: 30 * time.Second, Reentrant: true}
	bestEffort := required
	bestEffort.BestEffortToken = true
	// The first lock waits until the counter server is ready.
	p.lock(background, "first", required)
	held, lease := p.lock(background, "before", bestEffort)
	if _, nested := p.lock(held, "before", required); !lease.HasToken() || nested.Token() != lease.Token() {
		p.Errorf("the tokens before the outage are %d and %d", lease.Token(), nested.Token())
	}

	stopCounter()
	_, _, err := p.client.Lock(background, "during", options{})
	if detail := expectError[*redlockd.Unavailable](p, err).Detail; !strings.Contains(detail, "Options.BestEffortToken") {
		p.Errorf("the error does not name the option: %s", detail)
	}

	held, lease = p.lock(background, "during", bestEffort)
	p.expectFree("during", options{BestEffortToken: true}, false)
	_, _, err = p.client.Lock(held, "during", required)
	expectError[*redlockd.Invalid](p, err)
	_, nested := p.lock(held, "during", bestEffort)
	p.succeeds(nested.Release())

	lockID, err := lease.Detach()
	p.succeeds(err)
	_, attached, err := p.other.Attach(background, lockID, options{TTL: time.Minute})
	p.succeeds(err)
	p.succeeds(attached.Release())
	for _, tokenless := range []*redlockd.Lease{lease, nested, attached} {
		if tokenless.HasToken() || tokenless.Token() != 0 {
			p.Errorf("a lease has the token %d during the outage", tokenless.Token())
		}
	}
}
