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
	"connectrpc.com/connect"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func check(name string, httpClient *http.Client, options ...connect.ClientOption) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	client := locksconnect.NewLockServiceClient(httpClient, os.Args[1], options...)
	events := must(client.Watch(ctx, connect.NewRequest(&locks.WatchRequest{Scope: &locks.WatchRequest_Name{Name: name}})))
	for events.Receive() && events.Msg().Kind != locks.WatchEventKind_WATCH_EVENT_KIND_COMPLETE {
	}
	granted := must(client.Acquire(ctx, connect.NewRequest(&locks.AcquireRequest{Name: name}))).Msg.GetGranted()
	if !events.Receive() || events.Msg().Name != name {
		log.Panicf("%s: no event: %v", name, events.Err())
	}
	released := must(client.Release(ctx, connect.NewRequest(&locks.ReleaseRequest{LockId: granted.LockId})))
	if released.Msg.Outcome != locks.ReleaseOutcome_RELEASE_OUTCOME_RELEASED {
		log.Panicf("%s: not released: %v", name, released.Msg)
	}
	if _, err := client.Acquire(ctx, connect.NewRequest(&locks.AcquireRequest{})); connect.CodeOf(err) != connect.CodeInvalidArgument {
		log.Panicf("%s: unexpected result of an invalid request: %v", name, err)
	}
	fmt.Println("ok:", name)
}

func main() {
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	http2 := &http.Client{Transport: &http.Transport{Protocols: protocols}}
	check("connect-go, defaults", http.DefaultClient)
	check("connect-go, gzip", http.DefaultClient, connect.WithSendGzip())
	check("connect-go, JSON, gzip", http2, connect.WithProtoJSON(), connect.WithSendGzip())
	check("connect-go, gRPC, gzip", http2, connect.WithGRPC(), connect.WithSendGzip())
}
