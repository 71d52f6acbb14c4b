// Calls the proxy at the given URL with connect-go.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"

	"check/locks"
	"check/locks/locksconnect"
	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func check(name string, httpClient *http.Client, options ...connecthttp.Option) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	client := locksconnect.NewLockServiceClient(connect.NewClient(connecthttp.NewTransport(httpClient, os.Args[1], options...)))
	events := must(client.Watch(ctx, &locks.WatchRequest{Scope: &locks.WatchRequest_Name{Name: name}}))
	for must(events.Receive()).Kind != locks.WatchEventKind_WATCH_EVENT_KIND_COMPLETE {
	}
	granted := must(client.Acquire(ctx, &locks.AcquireRequest{Name: name})).GetGranted()
	if event := must(events.Receive()); event.Name != name {
		log.Panicf("%s: unexpected event: %v", name, event)
	}
	released := must(client.Release(ctx, &locks.ReleaseRequest{LockId: granted.LockId}))
	if released.Outcome != locks.ReleaseOutcome_RELEASE_OUTCOME_RELEASED {
		log.Panicf("%s: not released: %v", name, released)
	}
	if _, err := client.Acquire(ctx, &locks.AcquireRequest{}); connect.CodeOf(err) != connect.CodeInvalidArgument {
		log.Panicf("%s: unexpected result of an invalid request: %v", name, err)
	}
	fmt.Println("ok:", name)
}

func main() {
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	http2 := &http.Client{Transport: &http.Transport{Protocols: protocols}}
	check("connect-go, defaults", http.DefaultClient)
	check("connect-go, gzip", http.DefaultClient, connecthttp.WithSendGzip())
	check("connect-go, JSON, gzip", http2, connecthttp.WithProtoJSON(), connecthttp.WithSendGzip())
	check("connect-go, gRPC, gzip", http2, connecthttp.WithGRPC(), connecthttp.WithSendGzip())
}
