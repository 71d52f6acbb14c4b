//! Checks the exit code and the report of healthy, failing and interrupted runs.

use super::stand_in::StandIn;
use super::*;

#[test]
fn a_held_lock_is_no_failure_for_any_target() {
    let cluster = dev::start(1, true, None).unwrap();
    let results = Load::start(&format!(
        "--nodes {} --fencing-url {} --targets unary,json,tonic,stream,direct,bare,rslock,set-nx \
         --names one --clients 3 --hold 700ms --window 700ms --rounds 1 --ttl 1m --strict",
        urls(&cluster.nodes),
        cluster.fence.as_ref().unwrap().url(),
    ))
    .expect_success();

    assert_eq!(results.rows.len(), 8);
    for row in results.rows {
        assert!(row.contended > 0 && row.errors.is_empty(), "{row:?}");
    }
}

#[test]
fn a_lease_is_renewed_if_the_hold_exceeds_its_ttl() {
    let cluster = dev::start(1, true, None).unwrap();
    let (nodes, counter) = (urls(&cluster.nodes), cluster.fence.as_ref().unwrap().url());
    let proxy =
        Proxy::start(&nodes, &format!("--nodes-on-data-loss resume --fencing-url {counter}"));
    let flags = format!(
        "--server {} --nodes {nodes} --fencing-url {counter} --clients 1 --hold 4s --ttl 3s \
         --window 1s --rounds 1 --strict",
        proxy.address
    );

    let loads = ["unary", "json", "tonic", "stream", "direct", "bare", "rslock", "set-nx"]
        .map(|target| Load::start(&format!("{flags} --targets {target}")));
    for load in loads {
        let row = &load.expect_success().rows[0];
        let has_renewals = row.requests > 2 * row.pairs;
        assert_eq!((row.pairs, has_renewals), (1, row.target != "stream"), "{row:?}");
    }
}

#[test]
fn a_held_lock_is_no_saturation() {
    let cluster = start_nodes(1);
    let outcome = Load::start(&format!(
        "--nodes {} --targets unary --names one --hold 1s --rate 20 --arrivals steady \
         --duration 2s --strict --p99 1m --fail-on-p99",
        urls(&cluster.nodes),
    ))
    .finish();
    let text = outcome.combined_output();
    assert_eq!(text.matches("acquires/s were contended").count(), 2, "log and report: {text}");

    let results = outcome.expect_success();
    let step = &results.open_loop[0].steps[0];
    assert!(step.contended > 0 && step.saturated.is_none(), "{step:?}");
    assert_eq!(step.latency.count + step.contended, 39);
}

#[test]
fn a_proxy_that_grants_twice_fails_the_run() {
    let proxy = StandIn::start(u64::MAX);
    let flags = format!("--server {} --names one --hold 1s --duration 1s", proxy.address);

    for load in ["--targets unary --clients 4", "--targets tonic --rate 20 --arrivals steady"] {
        Load::start(&format!("{flags} {load}")).expect_failure("TWO HOLDERS");
    }
}

#[test]
fn errors_and_latency_fail_a_fixed_rate_only_on_request() {
    // The trial lock and 4 of the 19 cycles are granted.
    let proxies = [5; 5].map(StandIn::start);
    let flags = "--targets unary --rate 10 --arrivals steady --duration 2s --p99 1ns --server";
    let lenient = Load::start(&format!("{flags} {}", proxies[0].address));
    let strict = Load::start(&format!("{flags} {} --strict", proxies[1].address));
    let fast = Load::start(&format!("{flags} {} --fail-on-p99", proxies[2].address));
    // 15 of the 23 requests fail.
    let limited = Load::start(&format!("{flags} {} --max-failed 65%", proxies[3].address));
    let tolerant = Load::start(&format!("{flags} {} --max-failed 66%", proxies[4].address));

    limited.expect_failure("65.2% of the requests failed");
    tolerant.expect_success();
    lenient.expect_success();
    let text = strict.expect_failure("15 requests failed (acquire: unavailable): no quorum.");
    assert!(!text.contains("violation"), "{text}");
    fast.expect_failure("exceeds --p99");
}

#[test]
fn a_missed_rate_is_in_the_verdict_and_fails_the_run_on_request() {
    // One client that holds each lock for 500 ms starts at most 2 of the 99 cycles.
    let flags =
        "--targets unary --clients 1 --hold 500ms --rate 100 --arrivals steady --duration 1s";
    let proxies = [u64::MAX; 3].map(StandIn::start);
    let [lenient, strict, limited] =
        [(0, ""), (1, "--strict"), (2, "--max-failed 50%")].map(|(index, limit)| {
            Load::start(&format!("{flags} --server {} {limit}", proxies[index].address))
        });

    strict.expect_failure("of 99 scheduled cycles did not start");
    limited.expect_failure("--max-failed 50%");
    let lenient = lenient.finish();
    let text = lenient.combined_output();
    assert!(text.lines().next().unwrap().contains("--rate was not sustained"), "{text}");
    lenient.expect_success();
}

#[test]
fn a_rate_that_is_missed_before_a_fault_fails_a_strict_run() {
    let outcome = crate::load_with(
        "--targets unary --clients 1 --hold 200ms --rate 100 --stop-node 500ms+200ms --warm-up 0s \
         --strict",
    );
    assert_eq!(outcome.output.status.code(), Some(1), "{}", outcome.combined_output());
    let results = outcome.results.unwrap();
    assert!(results.problems.iter().any(|it| it.contains("did not start")), "{results:?}");

    let fault = &results.faults[0];
    assert!(fault.before.backlog < fault.after.as_ref().unwrap().backlog, "{fault:?}");
}

#[test]
fn an_interrupted_first_window_is_reported() {
    let cluster = start_nodes(1);
    let proxy = Proxy::start(&urls(&cluster.nodes), "--nodes-on-data-loss resume");
    let flags = format!("--server {} --clients 2 {ENDLESS}", proxy.address);

    let closed = Load::start(&format!("{flags} --hold 20ms"));
    proxy.metrics.wait_for_more_grants(10);
    let results = closed.interrupt();
    assert_eq!((results.rows.len(), results.timelines.len()), (1, 1));
    assert!(results.rows[0].pairs > 0, "{results:?}");

    let open = Load::start(&format!("{flags} --rate 50 --arrivals steady"));
    proxy.metrics.wait_for_more_grants(10);
    let results = open.interrupt();
    let step = &results.open_loop[0].steps[0];
    assert!(step.achieved_per_s > 0.0 && step.window_s <= results.run.took_s, "{step:?}");
    assert!(step.backlog as f64 <= 50.0 * step.window_s, "later cycles are no backlog: {step:?}");
}

#[test]
fn an_interrupted_run_releases_its_locks() {
    let cluster = start_nodes(1);
    let proxy = Proxy::start(&urls(&cluster.nodes), "--nodes-on-data-loss resume");
    let lock_count = || query::<Vec<String>>(&cluster.nodes[0], "KEYS lock:bench/*/*").len();

    let flags = format!("--targets unary --clients 2 --hold 4m --ttl 5m {ENDLESS}");
    let load = Load::start(&format!("--server {} {flags}", proxy.address));
    wait_until("the locks", || lock_count() == 2);
    load.interrupt();
    wait_until("the releases", || lock_count() == 0);
}
