package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/internal/testcluster"
)

func TestDriverExecutesEachCommand(t *testing.T) {
	config := redlockd.Config{Servers: []string{testcluster.Start(t).URL}, Owner: "me"}
	proxy := service{connect: func() (*redlockd.Client, error) { return redlockd.New(config) }}
	input, commands := io.Pipe()
	events, output := io.Pipe()
	ended := make(chan error)
	go func() {
		err := runDriver(proxy, input, output)
		output.Close()
		ended <- err
	}()
	lines := bufio.NewScanner(events)
	for _, step := range [][2]string{
		{`{"do": "lock", "id": 1, "name": "a", "ttl": 2000}`, `"id":1,"is":"held"`},
		{`{"do": "valid", "id": 1}`, `"id":1,"is":"valid","valid_for":1`},
		{`{"do": "lock", "id": 2, "name": "a"}`, `"id":2,"is":"contended","name":"a","owner":"me"`},
		{`{"do": "lock", "id": 3, "name": "a", "ttl": 1}`, `"id":3,"is":"invalid"`},
		{`{"do": "leader", "id": 4, "name": "a"}`, `"id":4,"is":"leader","owner":"me"`},
		{`{"do": "leader", "id": 4, "name": "b"}`, `"id":4,"is":"leader","owner":null`},
		{`{"do": "lead", "id": 5, "name": "b", "ttl": 2000}`, `"id":5,"is":"leads","token":`},
		{`{"do": "cancel", "id": 5}`, `"id":5,"is":"follows"`},
		{"", `"id":5,"is":"cancelled"`},
		{`{"do": "block", "id": 6, "for": 10}`, `"id":6,"is":"done"`},
		{`{"do": "lock", "id": 7, "name": "a", "wait": 60000}` + "\n" + `{"do": "cancel", "id": 7}`, `"id":7,"is":"cancelled"`},
		{`{"do": "release", "id": 1}`, `"id":1,"is":"released"`},
		{`{"do": "valid", "id": 1}`, `"id":1,"is":"valid","valid_for":0`},
		{`{"do": "lock", "id": 9, "name": "c"}`, `"id":9,"is":"held"`},
		{`{"do": "lock", "id": 10, "name": "c", "try": true}`, `"id":10,"is":"busy"`},
		{`{"do": "downgrade", "id": 9}`, `"id":9,"is":"downgraded"`},
		{`{"do": "detach", "id": 9}`, `"id":9,"is":"detached","lock_id":"rl`},
		{`{"do": "attach", "id": 11, "lock_id": "malformed"}`, `"id":11,"is":"invalid"`},
		{`{"do": "lock", "id": 8, "name": "a"}`, `"id":8,"is":"held"`},
	} {
		exchange(t, commands, lines, step[0], step[1])
	}
	commands.Close()
	if lines.Scan() {
		t.Errorf("unexpected output after the input closed: %s", lines.Text())
	}
	if err := <-ended; err != nil {
		t.Error(err)
	}
	client, err := proxy.connect()
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, isLed, err := client.Leader(context.Background(), "a"); isLed || err != nil {
		t.Errorf("the lock was not released at shutdown: %v", err)
	}
}

func TestDriverReportsLossesBeforeTheClose(t *testing.T) {
	input, commands := io.Pipe()
	events, output := io.Pipe()
	defer commands.Close()
	go func() { _ = runDriver(newDouble(), input, output) }()
	lines := bufio.NewScanner(events)
	for _, step := range [][2]string{
		{`{"do": "lock", "id": 1, "name": "a"}`, `"id":1,"is":"held"`},
		{`{"do": "close", "id": 2}`, `"id":1,"is":"lost"`},
		{"", `"id":2,"is":"closed"`},
		{`{"do": "lock", "id": 3, "name": "a"}`, `"id":3,"is":"unavailable"`},
	} {
		exchange(t, commands, lines, step[0], step[1])
	}
}

// exchange sends a command unless it is empty, and checks that the next event contains want.
func exchange(t *testing.T, commands io.Writer, events *bufio.Scanner, command, want string) {
	t.Helper()
	if command != "" {
		fmt.Fprintln(commands, command)
	}
	if !events.Scan() || !strings.Contains(events.Text(), want) {
		t.Fatalf("%s: %s", command, events.Text())
	}
}
