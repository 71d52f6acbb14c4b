// Package integration tests the gocronlock adapters with gocron and real proxies.
package integration

import (
	"context"
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/google/uuid"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/gocronlock"
	"redlockd/clients/go/internal/testcluster"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func connect(t *testing.T, url string) *redlockd.Client {
	client := must(redlockd.New(redlockd.Config{Servers: []string{url}}))
	t.Cleanup(client.Close)
	return client
}

// captureLog returns a function that reads the output of the standard logger.
func captureLog(t *testing.T) func() string {
	file := must(os.Create(filepath.Join(t.TempDir(), "log")))
	log.SetOutput(file)
	t.Cleanup(func() {
		log.SetOutput(os.Stderr)
		file.Close()
	})
	return func() string { return string(must(os.ReadFile(file.Name()))) }
}

// host is a scheduler with one job. It implements gocron.Monitor to count the job's results.
type host struct {
	scheduler   gocron.Scheduler
	job         gocron.Job
	runs, skips atomic.Int32
}

func (h *host) IncrementJob(_ uuid.UUID, _ string, _ []string, status gocron.JobStatus) {
	if status == gocron.Skip {
		h.skips.Add(1)
	} else {
		h.runs.Add(1)
	}
}

func (*host) RecordJobTiming(_, _ time.Time, _ uuid.UUID, _ string, _ []string) {}

func startHost(t *testing.T, name string, exclusion gocron.SchedulerOption) *host {
	h := new(host)
	h.scheduler = must(gocron.NewScheduler(exclusion, gocron.WithMonitor(h)))
	h.job = must(h.scheduler.NewJob(gocron.DurationJob(24*time.Hour), gocron.NewTask(func() {}), gocron.WithName(name)))
	h.scheduler.Start()
	t.Cleanup(func() { _ = h.scheduler.Shutdown() })
	return h
}

// fire triggers the job and reports whether it ran.
func (h *host) fire(t *testing.T) bool {
	t.Helper()
	runs, skips := h.runs.Load(), h.skips.Load()
	if err := h.job.RunNow(); err != nil {
		t.Fatal(err)
	}
	testcluster.Until(t, "the job to run or be skipped", func() bool { return h.runs.Load()+h.skips.Load() > runs+skips })
	return h.runs.Load() > runs
}

func withLocker(client *redlockd.Client, options redlockd.Options) gocron.SchedulerOption {
	return gocron.WithDistributedLocker(gocronlock.NewLocker[gocron.Lock](client, options))
}

func TestJobRunsOncePerPeriodWithDefaultLimits(t *testing.T) {
	url, logged := testcluster.Start(t).URL, captureLog(t)
	for name, period := range map[string]time.Duration{"short": 4 * time.Minute, "hourly": 59 * time.Minute, "daily": 23 * time.Hour} {
		options := redlockd.Options{AtMostEvery: period}
		first, second := startHost(t, name, withLocker(connect(t, url), options)), startHost(t, name, withLocker(connect(t, url), options))
		if !first.fire(t) {
			t.Errorf("the %s job did not run: %s", name, logged())
		}
		// Shutdown waits for the release, after which only the hold blocks the second host.
		if err := first.scheduler.Shutdown(); err != nil {
			t.Error(err)
		}
		if second.fire(t) {
			t.Errorf("the %s job ran twice", name)
		}
	}
	if logged() != "" {
		t.Errorf("normal operation was logged: %s", logged())
	}
}

func TestLockerLogsAJobThatAConfigurationErrorSkips(t *testing.T) {
	url, logged := testcluster.Start(t).URL, captureLog(t)
	if startHost(t, "yearly", withLocker(connect(t, url), redlockd.Options{AtMostEvery: 364 * 24 * time.Hour})).fire(t) {
		t.Error("the job ran without its lock")
	}
	if !strings.Contains(logged(), `skipping job "yearly": redlockd: invalid`) {
		t.Errorf("unexpected log: %q", logged())
	}
}

func TestOnlyTheLeaderRunsJobsAndAnotherTakesOver(t *testing.T) {
	url := testcluster.Start(t).URL
	leader := gocronlock.NewElector(connect(t, url), "schedulers", redlockd.Options{})
	testcluster.Until(t, "the first to lead", func() bool { return leader.IsLeader(context.Background()) == nil })
	logged := captureLog(t)
	follower := gocronlock.NewElector(connect(t, url), "schedulers", redlockd.Options{})
	defer follower.Close()
	first, second := startHost(t, "job", gocron.WithDistributedElector(leader)), startHost(t, "job", gocron.WithDistributedElector(follower))
	if !first.fire(t) || second.fire(t) || logged() != "" {
		t.Errorf("expected a run at the leader only, and no log: %q", logged())
	}
	leader.Close()
	if first.fire(t) {
		t.Error("the job ran after its elector was closed")
	}
	testcluster.Until(t, "the second to take over", func() bool { return second.fire(t) })
}

func TestElectorLogsJobsThatNoSchedulerRuns(t *testing.T) {
	cluster, logged := testcluster.Start(t), captureLog(t)
	dead := cluster.AddProxy(t)
	dead.Kill()
	for want, elector := range map[string]*gocronlock.Elector{
		`"a": redlockd: invalid`:     gocronlock.NewElector(connect(t, cluster.URL), "a", redlockd.Options{TTL: time.Hour}),
		`"b": redlockd: unavailable`: gocronlock.NewElector(connect(t, dead.URL), "b", redlockd.Options{}),
	} {
		h := startHost(t, "job", gocron.WithDistributedElector(elector))
		testcluster.Until(t, want, func() bool { return !h.fire(t) && strings.Contains(logged(), want) })
		elector.Close()
	}
}
