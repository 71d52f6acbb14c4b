"""Runs a healthy workload with default settings, which must raise no alarm of any kind.

Every alert must pass this test. The idle, pool and busy phases last seconds, so each is replayed at its
recorded rates until the slowest alert could have fired. The rolling restart is replayed once. Only
`RedlockClockDrift` is exempt, because a few seconds give no usable estimate of a drift.
"""

import json
import re
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from harness import (
    REPO,
    TIMEOUT,
    CheckFailed,
    Process,
    Proxy,
    Redis,
    Sandbox,
    SandboxTest,
    require,
    run,
    start_proxy,
    start_thread,
    wait_until,
)

from .healthy_workers import CONFLICTS
from .manifests import RULES, Document
from .monitoring import COUNTER, expect, run_rule_tests, series

#: In seconds. The phases include the end of a waiting request, and two renewals of each lease.
IDLE_PHASE = 11
POOL_PHASE = 7
BUSY_PHASE = 8

POOL_WORKERS = 6
POOL_SLOTS = 3

#: The minutes of data that an alert's expression may need before its `for` duration starts.
LONGEST_WINDOW = 15
#: The number of runs in which the machine may stall for longer than `nodes.timeout`.
MAX_STALLED_RUNS = 2


def minutes_to_fire() -> int:
    """Returns the time after which a lasting problem has fired every alert that it can."""
    seconds = {"s": 1, "m": 60, "h": 3600, "d": 86400}
    durations = [re.findall(r"(\d+)(\w)", text) for text in re.findall(r"^ +for: (.+)", RULES.read_text(), re.M)]
    longest = max(sum(int(count) * seconds[unit] for count, unit in duration) for duration in durations)
    return LONGEST_WINDOW + longest // 60 + 1


@dataclass(frozen=True)
class Scrape:
    values: dict[str, float]
    time: float


class Recording:
    """The series of one proxy, with one sample per minute."""

    def __init__(self, proxy: Proxy) -> None:
        self.proxy = proxy
        self._scrapes: list[dict[str, float]] = []
        self._latest = self._scrape()
        self._samples = [self._latest.values]

    def record_phase(self) -> None:
        """Continues the rates since the previous scrape until every alert could have fired."""
        scrape = self._scrape()
        self._extend(scrape, 60 / (scrape.time - self._latest.time), minutes_to_fire())

    def record_once(self) -> None:
        self._extend(self._scrape(), 1, 1)

    def pause(self, minutes: int) -> None:
        self._extend(self._latest, 0, minutes)

    def restart_proxy(self) -> None:
        """Restarts the proxy gracefully, and records it for as long as it responds."""
        last = self._scrape()
        self.proxy.process.terminate()
        with suppress(CheckFailed):
            while True:
                last = self._scrape()
                time.sleep(0.1)
        require(self.proxy.process.wait(TIMEOUT) == 0, "the proxy exits with 0")
        self._extend(last, 1, 1)

        self.proxy.start()
        self.proxy.wait_until_ready()
        wait_until(lambda: all(self.proxy.values("redlock_node_up")), "all servers are up")
        self._latest = self._scrape()
        self._samples += [{"up": 0}, self._latest.values]

    def has_stalled(self) -> bool:
        """Returns whether a call to Redis has taken longer than `nodes.timeout`."""

        def total(pattern: str, sample: dict[str, float]) -> float:
            return sum(value for name, value in sample.items() if re.match(pattern, name))

        calls = r'redlock_node_request_duration_seconds_count.*op="batch"'
        fast_calls = r'redlock_node_request_duration_seconds_bucket.*op="batch",le="0.5"'
        timeouts = r'redlock_node_errors_total.*kind="(timeout|silent)"'
        return any(total(calls, each) > total(fast_calls, each) or total(timeouts, each) for each in self._scrapes)

    @property
    def minutes(self) -> int:
        return len(self._samples) - 1

    def input_series(self) -> list[Document]:
        target = f'job="redlockd",instance="{self.proxy.address}"'
        inputs = []
        # The first estimates of a clock's drift are noisy, and the replay would make one permanent.
        for name in (name for name in self._latest.values if "_clock_drift_" not in name):
            values = (f"{sample[name]:f}" if name in sample else "stale" for sample in self._samples)
            inputs.append(series(name, " ".join(values), target))
        return inputs

    def _scrape(self) -> Scrape:
        values = self.proxy.scrape() | {"up": 1}
        self._scrapes.append(values)
        return Scrape(values, time.monotonic())

    def _extend(self, scrape: Scrape, factor: float, minutes: int) -> None:
        """Adds samples whose counters each rise by `factor` times their increase up to `scrape`."""
        counters = filter(COUNTER.search, scrape.values)
        steps = {name: factor * (scrape.values[name] - self._latest.values[name]) for name in counters}
        for _ in range(minutes):
            previous = self._samples[-1]
            self._samples.append(scrape.values | {name: previous[name] + step for name, step in steps.items()})
        self._latest = scrape


class Workload:
    """Three nodes, two proxies and their clients. The audit log is the only optional setting."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        nodes = ["--nodes-urls", ",".join(Redis(sandbox).url for _ in range(3))]
        run(sandbox.binary, "bootstrap", *nodes)

        self._audit_logs = [sandbox.directory / f"audit-{number}.jsonl" for number in range(2)]
        self._proxies = [
            start_proxy(sandbox, "serve", *nodes, "--audit-file", file, "--audit-leases", "true")
            for file in self._audit_logs
        ]
        self._urls = [proxy.url for proxy in self._proxies]
        self._clients: list[Process] = []
        self._client_errors = sandbox.directory / "client-errors.log"
        self._stderr = sandbox.enter_context(self._client_errors.open("ab"))

    def record(self) -> list[Recording]:
        has_ended = threading.Event()
        try:
            return self._record_phases(has_ended)
        finally:
            # The loops would otherwise replace each process that the sandbox stops.
            has_ended.set()

    def _record_phases(self, has_ended: threading.Event) -> list[Recording]:
        self._start_standbys()
        recordings = [Recording(proxy) for proxy in self._proxies]
        time.sleep(IDLE_PHASE)
        for recording in recordings:
            recording.record_phase()

        # The pool runs alone at first, because the short waits of other clients would hide its own.
        loops = [start_thread(partial(self._run_pool_worker, number, has_ended)) for number in range(POOL_WORKERS)]
        time.sleep(POOL_PHASE)
        for recording in recordings:
            recording.record_phase()

        self._start_application("busy")
        loops.append(start_thread(partial(self._run_cron_jobs, has_ended)))
        for proxy in self._proxies:
            release_before_renewal(proxy)
        time.sleep(BUSY_PHASE)
        for recording in recordings:
            recording.record_phase()

        for number, recording in enumerate(recordings):
            # The replayed proxies must not be down at the same time either.
            recording.pause(3 * number)
            recording.restart_proxy()
            recording.pause(3 * (len(recordings) - number))

        has_ended.set()
        for loop in loops:
            loop.result(TIMEOUT)
        self._stop_clients()
        for recording in recordings:
            recording.record_once()
            recording.pause(minutes_to_fire())
            recording.proxy.process.stop(grace=TIMEOUT)
        return recordings

    def warnings(self) -> list[str]:
        return self._proxies[0].process.find(r"^.*\b(?:WARN|ERROR)\b.*")

    def audit_entries(self) -> list[Document]:
        return [json.loads(line) for file in self._audit_logs for line in file.read_text().splitlines()]

    def client_errors(self) -> list[str]:
        failures = [f"{client.args!r}: {client.returncode}" for client in self._clients if client.returncode]
        return self._client_errors.read_text().splitlines() + failures

    def _start_standbys(self) -> None:
        """Starts a holder and an idle standby for each type of lock, and for two locks of `run`."""
        self._start_application("standby")
        for lock in (["//leader/eu"], ["--and", "second", "first"]):
            for urls in (self._urls, self._urls[::-1]):
                self._start_run(urls, *lock, "--", "cat")

        def waiters() -> float:
            return sum(proxy.scrape()["redlock_waiters"] for proxy in self._proxies)

        wait_until(lambda: waiters() >= len(CONFLICTS) + 2, "the standbys wait")

    def _run_cron_jobs(self, has_ended: threading.Event) -> None:
        """Starts each job at both proxies. The last one ends about when its lease is renewed."""
        jobs = [
            ["-n", "//leader/eu", "--", "true"],
            ["--once-per", "month", "invoices", "--", "true"],
            ["--at-most-every", "1h", "sync", "--", "true"],
            ["-n", "backup", "--", "sleep", "3.3"],
        ]
        while not has_ended.is_set():
            runs = [self._start_run(urls, "-E", "0", *job) for job in jobs for urls in (self._urls, self._urls[::-1])]
            for process in runs:
                process.wait(TIMEOUT)

    def _run_pool_worker(self, number: int, has_ended: threading.Event) -> None:
        """Runs jobs in a semaphore that is always full, so each waits about as long as a job takes."""
        urls = self._urls if number % 2 else self._urls[::-1]
        while not has_ended.is_set():
            self._start_run(urls, "--slots", str(POOL_SLOTS), "transcode", "--", "sleep", "2").wait(TIMEOUT)

    def _start_application(self, mode: str) -> None:
        program = [sys.executable, "-B", "-u", REPO / "tests/deployment/operations/healthy_workers.py"]
        process = self._start_client(mode, *program, mode, *self._urls)
        process.wait_until(lambda: set(process.find(r"^\w+$")) == set(CONFLICTS), "every conflict has occurred")

    def _start_run(self, urls: list[str], *arguments: str) -> Process:
        return self._start_client("run", self.sandbox.binary, "run", "--quiet", "--server", ",".join(urls), *arguments)

    def _start_client(self, name: str, *command: object) -> Process:
        env = {"PYTHONPATH": str(REPO / "clients/python")}
        process = self.sandbox.spawn(name, command, env, stdin=subprocess.PIPE, stderr=self._stderr)
        self._clients.append(process)
        return process

    def _stop_clients(self) -> None:
        """Ends the holders' work, after which each standby gets its lock and ends too."""
        for client in self._clients:
            if client.stdin:
                client.stdin.close()
        for client in self._clients:
            client.wait(TIMEOUT)


def release_before_renewal(proxy: Proxy) -> None:
    """Sends the requests of a job whose release overtakes its renewal, which is rare on loopback."""
    lock_id = proxy.call("Acquire", name="overtaken", wait="10s")["granted"]["lockId"]
    proxy.call("Release", lockId=lock_id)
    proxy.call("Renew", lockId=lock_id)


class HealthyWorkload(SandboxTest):
    def record(self) -> tuple[Workload, list[Recording]]:
        """Runs the workload. Repeats it if the machine has stalled, because alarms are then correct."""
        for number in range(1 + MAX_STALLED_RUNS):
            directory = self.directory / f"run-{number}"
            directory.mkdir()
            with Sandbox(directory) as sandbox:
                try:
                    workload = Workload(sandbox)
                    recordings = workload.record()
                except Exception:
                    sandbox.print_logs()
                    raise
            if not any(recording.has_stalled() for recording in recordings):
                break
        return workload, recordings

    def test_it_raises_no_alarm(self) -> None:
        self.maxDiff = None
        workload, recordings = self.record()

        with self.subTest("the proxies' log"):
            self.assertEqual(workload.warnings(), [])

        with self.subTest("the audit log"):
            entries = workload.audit_entries()
            self.assertIn("adopted", {entry["event"] for entry in entries})
            self.assertEqual([entry for entry in entries if entry["event"] in ("lost", "gap")], [])

        with self.subTest("the clients"):
            self.assertEqual(workload.client_errors(), [])

        with self.subTest("the alerts"):
            minutes = recordings[0].minutes
            fired = f'count by (alertname) (count_over_time(ALERTS{{alertstate="firing"}}[{minutes}m]))'
            inputs = [entry for recording in recordings for entry in recording.input_series()]
            checks = [expect(fired, {}, f"{minutes}m")]
            run_rule_tests(self.directory, [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}])
