"""Counts the jobs that a planned Sentinel failover ends under `min-replicas-to-write 1`.

The new primary then rejects writes until a replica has resynchronized. The result is in
`docs/cluster-and-sentinel.md`.
"""

import time

from harness import BINARY, RESUME, Process, Proxy, Redis, SandboxTest, start_proxy, wait_until

JOBS = 12

#: The TTLs of the jobs in seconds: the default of `redlockd run`, and the advised one.
DEFAULT_TTL = 10
LONG_TTL = 30

#: Redis 7's default for `repl-diskless-sync-delay`, in seconds.
DEFAULT_SYNC_DELAY = 5


class PlannedFailover(SandboxTest):
    def test_a_long_ttl_outlasts_the_default_sync_delay(self) -> None:
        self.assertEqual(self.count_ended_jobs(DEFAULT_SYNC_DELAY)[LONG_TTL], 0)

    def test_every_job_continues_without_a_sync_delay(self) -> None:
        self.assertEqual(self.count_ended_jobs(0), {DEFAULT_TTL: 0, LONG_TTL: 0})

    def start_primary(self, sync_delay: int) -> Redis:
        """Starts a primary with two replicas."""
        flags = ["--min-replicas-to-write", 1, "--repl-diskless-sync-delay", sync_delay]
        primary = Redis(self.sandbox, *flags)
        for _ in range(2):
            Redis(self.sandbox, *flags, "--replicaof", *primary.address)
        wait_until(lambda: "min_slaves_good_slaves:2" in primary.command("INFO"), "both replicas are online")

        # An application's writes after the promotion rule out a partial resynchronization.
        self.sandbox.spawn("application", ["redis-cli", "-p", primary.port, "-r", -1, "-i", 0.05, "INCR", "visits"])
        return primary

    def start_sentinels(self, primary: Redis) -> list[Redis]:
        config = f"sentinel monitor main {primary.address[0]} {primary.port} 2\n"
        sentinels = [Redis(self.sandbox, "--sentinel", config=config) for _ in range(3)]
        wait_until(
            lambda: all("slaves=2,sentinels=3" in sentinel.command("INFO") for sentinel in sentinels),
            "the Sentinels have discovered the service",
        )
        return sentinels

    def start_jobs(self, proxy: Proxy, ttl: int) -> list[Process]:
        """Starts jobs at even distances within one renewal interval."""
        jobs = []
        for number in range(JOBS):
            options = ["--server", proxy.address, "--ttl", f"{ttl}s"]
            command = [BINARY, "run", *options, f"job/{ttl}/{number}", "--", "sleep", 300]
            jobs.append(self.sandbox.spawn("jobs", command, grace=5))
            time.sleep(ttl / 3 / JOBS)
        return jobs

    def count_ended_jobs(self, sync_delay: int) -> dict[int, int]:
        """Runs one failover, prints its row of the table, and returns the ended jobs by TTL."""
        sentinels = self.start_sentinels(self.start_primary(sync_delay))
        addresses = ",".join(sentinel.url.removeprefix("redis://") for sentinel in sentinels)
        proxy = start_proxy(self.sandbox, "serve", "--nodes-urls", f"redis+sentinel://{addresses}/main", *RESUME)
        jobs = {ttl: self.start_jobs(proxy, ttl) for ttl in (LONG_TTL, DEFAULT_TTL)}
        wait_until(lambda: proxy.values("redlock_session_leases") == [2 * JOBS], "every job has its lock")

        wait_until(lambda: "OK" in sentinels[0].command("SENTINEL", "FAILOVER", "main"), "the failover starts")
        wait_until(lambda: any(proxy.values("redlock_node_restarts_total")), "the proxy uses the new primary")
        time.sleep(LONG_TTL)

        ended = {ttl: sum(job.poll() is not None for job in group) for ttl, group in jobs.items()}
        print(f"\n| {sync_delay} | {ended[DEFAULT_TTL]} of {JOBS} | {ended[LONG_TTL]} of {JOBS} |")
        return ended
