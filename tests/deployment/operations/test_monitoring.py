"""Replays recorded and constructed series through the alert rules and the dashboard's tiles."""

import signal
from itertools import accumulate

from harness import (
    BINARY,
    PATIENT,
    Proxy,
    SandboxTest,
    one_server,
    redis_cluster,
    run,
    three_servers,
)

from .manifests import Document
from .monitoring import COUNTER, expect, panels, query_of, repeat, run_rule_tests, series, tile_query, tiles


def tile_problems() -> list[str]:
    """Returns one query for each tile with a green range. It has a result unless the tile is green."""
    queries = []
    for panel in tiles():
        value = query_of(panel["targets"][0])
        steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
        if steps[0]["color"] == "green":
            queries.append(f"absent(({value}) < {steps[1]['value']})")
        elif steps[-1]["color"] == "green":
            queries.append(f"absent(({value}) >= {steps[-1]['value']})")
    return queries


class Replay(SandboxTest):
    def assert_no_results(self, queries: list[str], inputs: list[Document], interval: str) -> None:
        """Evaluates the rules for 20 minutes, and then the queries."""
        checks = [expect(query, {}) for query in queries]
        test = {"interval": interval, "input_series": [series("up", "1x80"), *inputs], "promql_expr_test": checks}
        run_rule_tests(self.directory, [test], interval)


class HealthyUse(Replay):
    """The README's three setups raise no alert, not even a pending one, and show only green tiles."""

    def test_one_server(self) -> None:
        self.assert_quiet(one_server(self.sandbox, *PATIENT).proxy)

    def test_three_servers(self) -> None:
        self.assert_quiet(three_servers(self.sandbox, *PATIENT).proxy)

    def test_redis_cluster(self) -> None:
        self.assert_quiet(redis_cluster(self.sandbox, *PATIENT).proxy)

    def use(self, proxy: Proxy) -> None:
        """Runs one minute's work: most callers skip a held lock or a finished job, and one may wait."""
        lock_id = proxy.call("Acquire", name="job", ttl="60s", wait="60s")["granted"]["lockId"]
        for _ in range(20):
            self.assertIn("contended", proxy.call("Acquire", name="job", ttl="60s"))

        cron = [BINARY, "run", "--server", proxy.address, "--ttl", "60s", "-n", "-E", "0"]
        for _ in range(2):
            run(*cron, "job", "--", "true")
            run(*cron, "--once-per", "day", "report", "--", "true")

        self.assertIn("renewed", proxy.call("Renew", lockId=lock_id, ttl="60s"))
        proxy.call("Release", lockId=lock_id)

    def assert_quiet(self, proxy: Proxy) -> None:
        before = proxy.scrape()
        self.use(proxy)

        inputs = repeat(before, proxy.scrape())
        self.assert_no_results(["count_over_time(ALERTS[20m])", *tile_problems()], inputs, "1m")


class ShortOutage(Replay):
    def test_a_renewal_during_a_hang_raises_an_alert_and_colours_the_tile(self) -> None:
        setup = one_server(self.sandbox)
        proxy = setup.proxy
        lock_id = proxy.call("Acquire", name="job", ttl="60s", wait="60s")["granted"]["lockId"]
        before = proxy.scrape()

        setup.nodes[0].process.send_signal(signal.SIGSTOP)
        self.assertRaises(OSError, proxy.call, "Renew", lockId=lock_id, ttl="60s")

        counters = {name: value for name, value in proxy.scrape().items() if COUNTER.search(name)}
        inputs = [series(name, f"{before.get(name, 0):f}x15 {value:f}x5") for name, value in counters.items()]
        tile = tile_query("Leases lost or at risk")
        alert = 'ALERTS{alertname="RedlockRenewalsWithoutQuorum",alertstate="firing"}'
        self.assert_no_results([f"absent({alert})", f"absent(({tile}) >= 1)"], inputs, "1m")


class NoProxy(Replay):
    def test_every_tile_shows_the_present(self) -> None:
        # With a range query, a tile shows the last point of its series, however old that is.
        self.assertTrue(tiles())
        for tile in tiles():
            (target,) = tile["targets"]
            self.assertTrue(target.get("instant") and not target.get("range"), tile["title"])

    def test_no_tile_is_green_without_a_value(self) -> None:
        for tile in tiles():
            defaults = tile["fieldConfig"]["defaults"]
            color = defaults["thresholds"]["steps"][0]["color"]
            for mapping in defaults.get("mappings", []):
                if mapping["options"].get("match") == "null+nan":
                    color = mapping["options"]["result"]["color"]
            self.assertNotEqual(color, "green", tile["title"])

    def test_the_quorum_has_no_value_after_one_failed_scrape(self) -> None:
        quorum = tile_query("Quorum")
        inputs = [series("redlock_group_quorum_margin", "1x79 stale"), series("redlock_group_nodes", "3x79 stale")]
        never_had_a_value = f"absent_over_time(({quorum})[1m:15s])"
        self.assert_no_results([quorum, never_had_a_value], inputs, "15s")


class Legends(SandboxTest):
    def test_a_graph_with_many_lines_hides_those_that_are_always_zero(self) -> None:
        """A legend with two labels has a line for each combination."""
        crowded = [
            panel
            for panel in panels()
            if any(target["legendFormat"].count("{{") > 1 for target in panel.get("targets", []))
        ]
        self.assertTrue(crowded)
        for panel in crowded:
            matchers = [override["matcher"]["options"] for override in panel["fieldConfig"]["overrides"]]
            self.assertIn({"reducer": "allIsZero", "op": "gte", "value": 0}, matchers, panel["title"])


class FirstTile(Replay):
    def assert_shows(self, text: str, inputs: list[Document]) -> None:
        """Evaluates the tile for `inputs` beside a healthy installation."""
        tile = tiles()[0]
        names = tile["fieldConfig"]["defaults"]["mappings"][-1]["options"]
        (value,) = (value for value, shown in names.items() if shown["text"] == text)

        staging = 'job="redlockd",instance="proxy",namespace="staging"'
        healthy = [series(name, "1x20", staging) for name in ("up", "redlock_group_quorum_margin")]
        check = expect(query_of(tile["targets"][0]), {"{}": int(value)})
        run_rule_tests(
            self.directory, [{"interval": "1m", "input_series": healthy + inputs, "promql_expr_test": [check]}]
        )

    def test_it_shows_the_worst_installation(self) -> None:
        production = 'job="redlockd",instance="proxy",namespace="production"'
        cases = [
            ("granted", "up", "1x20"),
            ("no proxy", "up", "0x20"),
            ("no proxy", "up", "1x10 stale"),
            ("no quorum", "redlock_quorum_margin", "-1x20"),
            ("failing", 'redlock_acquire_duration_seconds_count{outcome="unavailable"}', "0+1x20"),
            ("failing", 'redlock_attempts_total{outcome="abandoned"}', "0+1x20"),
            ("server down", 'redlock_node_up{node="counter:6379"}', "0x20"),
        ]
        for text, name, values in cases:
            with self.subTest(name, values=values):
                no_waiters = series("redlock_waits_given_up_total", "0x20", production)
                self.assert_shows(text, [series(name, values, production), no_waiters])


class EndedProblem(Replay):
    # Each counter's increase in 15 seconds: during the problem, and after it.
    STEPS = (
        ('redlock_requests_total{rpc="Acquire",outcome="unavailable"}', 50, 0),
        ('redlock_requests_total{rpc="Acquire",outcome="resource_exhausted"}', 50, 0),
        ('redlock_requests_total{rpc="Acquire",outcome="granted"}', 0, 5),
        ('redlock_requests_total{rpc="Renew",outcome="lost"}', 50, 0),
        ('redlock_requests_total{rpc="Renew",outcome="renewed"}', 0, 5),
        ('redlock_requests_total{rpc="Release",outcome="not_held"}', 50, 0),
        ('redlock_requests_total{rpc="Release",outcome="released"}', 0, 5),
        ('redlock_node_errors_total{kind="server_error"}', 50, 0),
        ('redlock_node_request_duration_seconds_bucket{op="batch",le="0.5"}', 0, 5),
        ('redlock_node_request_duration_seconds_count{op="batch"}', 50, 5),
        ('redlock_attempts_total{outcome="abandoned"}', 50, 0),
        ('redlock_attempts_total{outcome="granted"}', 0, 5),
        ("redlock_fencing_unavailable_total", 50, 0),
        ("redlock_fencing_tokens_total", 0, 5),
        ("redlock_waits_given_up_total", 50, 0),
        ("redlock_wait_duration_seconds_count", 50, 5),
    )

    def test_critical_alerts_end_within_one_minute_and_others_within_two(self) -> None:
        inputs = []
        for name, during, after in self.STEPS:
            totals = accumulate([during] * 17 * 4 + [after] * 3 * 4, initial=0)
            inputs.append(series(name, " ".join(map(str, totals))))

        queries = [
            'absent(count(ALERTS{alertstate="firing"} offset 3m) == 9)',
            'ALERTS{severity="critical"} offset 2m',
            "ALERTS offset 1m",
        ]
        self.assert_no_results(queries, inputs, "15s")
