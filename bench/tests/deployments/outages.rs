//! Checks what a run reports about faults that it has not injected.

use redlockd::dev::redis_cluster::RedisCluster;

use super::*;
use crate::results::FaultKind;

/// Starts an endless run, and returns it once the metrics of its temporary proxy show grants.
fn start_load(flags: &str) -> Load {
    let metrics = Metrics(format!("127.0.0.1:{}", ports::free_port()));
    let load = Load::start(&format!(
        "{flags} --targets unary --rate 20 --clients 8 {ENDLESS} -- --metrics-listen {}",
        metrics.0
    ));
    wait_until("the metrics", || TcpStream::connect(&metrics.0).is_ok());
    metrics.wait_for_more_grants(20);
    load
}

#[test]
fn failovers_of_an_external_cluster_are_reported_on_their_shards() {
    let options = |_| vec!["--cluster-node-timeout".to_owned(), "3000".to_owned()];
    let mut cluster = RedisCluster::start(None, 3, 1, options).unwrap();
    bootstrap(&cluster.url(), "");
    let load = start_load(&format!("--cluster {}", cluster.url()));

    let first = cluster.fail_over(0).unwrap();
    cluster.wait_until_stable().unwrap();

    let killed = cluster.primary_of(16_383).unwrap();
    cluster.kill(killed);
    let last = cluster.primary_of(16_383).unwrap();
    // Two failovers can cost the proxy its quorum, so this cannot wait for grants.
    let id = cluster.id(last).unwrap();
    wait_until("every member to notice the failover", || {
        (0..cluster.members().len()).filter(|member| *member != killed).all(|member| {
            let lines = cluster.command(member, &["CLUSTER", "NODES"]).unwrap().concat();
            lines.lines().any(|line| line.starts_with(&id) && line.contains("-16383"))
        })
    });

    let shards = load.interrupt().shards;
    let kinds = shards.iter().map(|shard| Vec::from_iter(shard.faults.iter().map(|it| it.kind)));
    let expected = [vec![FaultKind::Failover], vec![], vec![FaultKind::KillPrimary]];
    assert_eq!(Vec::from_iter(kinds), expected, "{shards:?}");
    for (shard, member) in [(&shards[0], first), (&shards[2], last)] {
        let (fault, address) = (&shard.faults[0], cluster.members()[member].address().to_string());
        assert!(
            fault.what.contains(&address) && fault.recovered_s > Some(fault.began_s),
            "{fault:?}"
        );
    }
}

#[test]
fn an_unavailable_target_has_an_outage_and_is_not_called_saturated() {
    let proxy = stand_in::StandIn::start(5);
    let flags = "--targets unary --rate 10 --arrivals steady --clients 2 --duration 4s";
    let outcome = Load::start(&format!("{flags} --server {}", proxy.address)).finish();
    let text = outcome.combined_output();
    assert!(text.contains("unary: unavailable for") && !text.contains("sustain"), "{text}");

    let results = outcome.expect_success();
    let [outage] = &results.outages[..] else { panic!("{results:?}") };
    assert!(outage.cause.contains("no quorum") && !outage.recovered, "{outage:?}");
}

#[test]
fn overload_and_contention_are_no_outage() {
    let cluster = RedisCluster::start(None, 3, 1, |_| vec![]).unwrap();
    bootstrap(&cluster.url(), "");

    let flags = format!("--cluster {} --targets unary --duration 1s --clients 64", cluster.url());
    for load in ["--rate 100000", "--names one --hold 700ms"] {
        let results = Load::start(&format!("{flags} {load}")).expect_success();
        assert!(results.outages.is_empty(), "{:?}", results.outages);
        assert!(results.shards.iter().all(|shard| shard.faults.is_empty()), "{:?}", results.shards);
    }
}
