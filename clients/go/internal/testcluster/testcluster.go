// Package testcluster starts real proxies and nodes on free local ports for tests.
package testcluster

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// waitTimeout bounds waits for events that should happen soon. It is generous because the host may
// be busy.
const waitTimeout = 30 * time.Second

// Process is a proxy or node that runs until the test ends.
type Process struct {
	// URL is the address on which the process listens.
	URL string
	Pid int
}

// Stop sends SIGSTOP to simulate a hang.
func (p Process) Stop() { _ = syscall.Kill(p.Pid, syscall.SIGSTOP) }

// Continue resumes a stopped process.
func (p Process) Continue() { _ = syscall.Kill(p.Pid, syscall.SIGCONT) }

// Kill sends SIGKILL.
func (p Process) Kill() { _ = syscall.Kill(p.Pid, syscall.SIGKILL) }

// Cluster is a proxy with its nodes and its fencing counter.
type Cluster struct {
	Process
	Nodes   []Process
	Counter Process
}

// program returns the path of the redlockd binary: $REDLOCKD, or this repository's debug build.
func program(t testing.TB) string {
	if named := os.Getenv("REDLOCKD"); named != "" {
		return named
	}
	_, file, _, _ := runtime.Caller(0)
	built := filepath.Join(filepath.Dir(file), "../../../../target/debug/redlockd")
	if _, err := os.Stat(built); err != nil {
		t.Skip("redlockd not found: run `cargo build`, or set REDLOCKD to the binary")
	}
	return built
}

// Start starts three nodes and a proxy with the given flags.
func Start(t testing.TB, flags ...string) *Cluster {
	cluster := new(Cluster)
	server := regexp.MustCompile(`^(node|fence) (\S+) pid (\d+)$`)
	cluster.Process = start(t, func(line string) {
		found := server.FindStringSubmatch(line)
		if found == nil {
			return
		}
		process := Process{URL: "redis://" + found[2]}
		fmt.Sscan(found[3], &process.Pid)
		if found[1] == "fence" {
			cluster.Counter = process
		} else {
			cluster.Nodes = append(cluster.Nodes, process)
		}
	}, append([]string{"dev", "--nodes", "3"}, flags...)...)
	return cluster
}

// AddProxy starts another proxy for the same nodes.
func (c *Cluster) AddProxy(t testing.TB, flags ...string) Process {
	urls := make([]string, 0, len(c.Nodes))
	for _, node := range c.Nodes {
		urls = append(urls, node.URL)
	}
	servers := []string{"serve", "--nodes-urls", strings.Join(urls, ","), "--fencing-url", c.Counter.URL}
	return start(t, func(string) {}, append(servers, flags...)...)
}

// start runs a proxy and waits until it listens.
func start(t testing.TB, onLine func(line string), arguments ...string) Process {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	if tests, ok := t.(*testing.T); ok {
		if deadline, ok := tests.Deadline(); ok {
			// Stop the process before the test times out, because a timeout skips the cleanup.
			ctx, cancel = context.WithDeadline(ctx, deadline.Add(-5*time.Second))
		}
	}
	command := exec.CommandContext(ctx, program(t), append(arguments, "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0")...)
	// An unoptimized proxy on a busy machine can miss the default timeouts by itself.
	command.Env = append(os.Environ(), "TMPDIR="+t.TempDir(), "REDLOCKD_NODES_TIMEOUT=500ms", "REDLOCKD_FENCING_TIMEOUT=500ms")
	output, err := command.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	logs := &logBuffer{}
	command.Stderr = logs
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cancel()
		_ = command.Wait()
		if t.Failed() {
			t.Logf("output of redlockd %s:\n%s", arguments[0], logs)
		}
	})
	listening := make(chan string)
	go func() {
		lines := bufio.NewScanner(output)
		for lines.Scan() {
			fmt.Fprintln(logs, lines.Text())
			if strings.HasPrefix(lines.Text(), "listening on ") {
				listening <- strings.Fields(lines.Text())[2]
			}
			onLine(lines.Text())
		}
	}()
	select {
	case address := <-listening:
		return Process{URL: "http://" + address, Pid: command.Process.Pid}
	case <-time.After(waitTimeout):
		t.Fatalf("redlockd did not start listening: %s", logs)
		return Process{}
	}
}

// Until polls until the condition holds, and fails the test after waitTimeout.
func Until(t testing.TB, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(waitTimeout); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// logBuffer collects a process's standard output and error. It is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logBuffer) Write(text []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(text)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}
