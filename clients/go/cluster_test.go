package redlockd

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"redlockd/clients/go/internal/testcluster"
)

const ownCluster, otherCluster = "000000000000000a", "000000000000000b"

// reusedAddress is an address at which a test can replace the proxy by one of another cluster. It
// closes each connection after one request.
type reusedAddress struct {
	*mock
	clusterID atomic.Value
	// dns is the client's lookup function.
	dns atomic.Value
}

func (a *reusedAddress) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	own, expected := a.clusterID.Load().(string), r.Header.Get(ifClusterHeader)
	w.Header().Set(clusterHeader, own)
	w.Header().Set("Connection", "close")
	if expected != "" && expected != own {
		w.Header().Set(otherClusterHeader, "1")
		respondWith(http.StatusServiceUnavailable, `{"code": "unavailable"}`)(w, r)
		return
	}
	a.mock.ServeHTTP(w, r)
}

func workingDNS(context.Context, string) ([]string, error) { return []string{"127.0.0.1"}, nil }

// connectByName returns a client that has had a response from ownCluster.
func connectByName(t *testing.T) (*Client, *reusedAddress) {
	at := &reusedAddress{mock: newMock(t)}
	at.on("Get", respondOK(`{"free": {}}`))
	at.clusterID.Store(ownCluster)
	at.dns.Store(workingDNS)
	server := httptest.NewServer(at)
	t.Cleanup(server.Close)

	client := connect(t, strings.Replace(server.URL, "127.0.0.1", "proxy.invalid", 1))
	client.first.Load().resolver.lookUpHost = func(ctx context.Context, host string) ([]string, error) {
		return at.dns.Load().(func(context.Context, string) ([]string, error))(ctx, host)
	}
	if _, _, err := client.Leader(context.Background(), "a"); err != nil {
		t.Fatal(err)
	}
	return client, at
}

func TestEarlierAnswerServesOnlyTheSameCluster(t *testing.T) {
	t.Parallel()
	for _, outage := range []func(context.Context, string) ([]string, error){failingDNS, silentDNS(t)} {
		client, at := connectByName(t)
		at.dns.Store(outage)
		_, lease := mustLock(t, client, Options{})
		if err := lease.Release(); err != nil {
			t.Fatal(err)
		}

		at.clusterID.Store(otherCluster)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_, _, lockErr := client.Lock(ctx, "a", Options{})
		cancel()
		_, _, getErr := client.Leader(context.Background(), "a")

		if lockErr == nil || len(at.requests("Acquire")) != 1 {
			t.Errorf("the other cluster has received the acquire, whose error is %v", lockErr)
		}
		if !errors.Is(getErr, ErrUnavailable) || !strings.Contains(getErr.Error(), "another cluster ID") {
			t.Errorf("got %v, want the refusal", getErr)
		}
	}
}

func TestClientAdoptsAnotherClusterOnlyIfASlowLookupListsIt(t *testing.T) {
	t.Parallel()
	for answer, want := range map[string]string{"127.0.0.1": otherCluster, "127.0.0.2": ownCluster} {
		answer, answered := answer, make(chan struct{})
		client, at := connectByName(t)
		resolver := client.first.Load().resolver
		at.clusterID.Store(otherCluster)
		at.dns.Store(func(context.Context, string) ([]string, error) {
			<-answered
			return []string{answer}, nil
		})
		if _, _, err := client.Leader(context.Background(), "a"); err == nil {
			t.Error("the other cluster has served a request")
		}

		at.dns.Store(failingDNS)
		close(answered)
		testcluster.Until(t, "the lookup", func() bool { return resolver.lastAnswer("proxy.invalid")[0] == answer })

		testcluster.Until(t, "the cluster ID "+want, func() bool { return resolver.knownClusterIDs() == want })
	}
}

func TestNewAnswerNeedsNoClusterID(t *testing.T) {
	t.Parallel()
	client, at := connectByName(t)
	at.clusterID.Store(otherCluster)

	mustLock(t, client, Options{})

	if ids := client.first.Load().resolver.knownClusterIDs(); ids != otherCluster {
		t.Errorf("the client expects the cluster %q", ids)
	}
}

func TestEarlierAnswerServesOneConnectionUntilTheFirstResponse(t *testing.T) {
	t.Parallel()
	resolver := newResolver(nil)
	resolver.lookUpHost = workingDNS
	<-resolver.start("a").done
	resolver.lookUpHost = failingDNS
	fallsBack := func() bool {
		_, isEarlier, err := resolver.resolve(context.Background(), "a")
		return isEarlier && err == nil
	}

	unused, used := fallsBack(), fallsBack()
	resolver.onServed("a", "")

	if afterResponse := fallsBack(); !unused || used || !afterResponse {
		t.Errorf("fallback with an unused answer: %v, a used one: %v, after a response: %v", unused, used, afterResponse)
	}
}
