//! Measures lock latency and availability with nodes in one, two or three simulated regions.
//! `make prove-regions` prints them as a table.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::*;
use crate::support::fault_gate::{self, FaultGate, GateFaults};

/// Node placements to measure. Each letter is the region of one node.
const LAYOUTS: [&str; 3] = ["AAAAA", "AAABB", "AABBC"];

/// Returns the simulated round-trip time between two regions. A is near B, and C is far from both.
fn round_trip(one: char, other: char) -> Duration {
    Duration::from_millis(match (one, other) {
        _ if one == other => 2,
        ('C', _) | (_, 'C') => 80,
        _ => 30,
    })
}

/// A proxy in one region, with a latency-injecting gate to each server. The designated counter is
/// in region A.
struct RegionalProxy {
    proxy: Proxy,
    here: char,
    regions: Vec<char>,
    gates: Arc<Vec<FaultGate>>,
    _servers: Vec<Redis>,
}

impl RegionalProxy {
    async fn start(layout: &str, here: char, counter: &str) -> Self {
        // The last server is the counter server. It has no persistence, which would add latency.
        let regions = Vec::from_iter(layout.chars().chain(['A']));
        let servers = Vec::from_iter(regions.iter().map(|_| Redis::start(&[])));
        let gates = fault_gate::in_front_of_all(servers.iter().map(|server| server.port)).await;

        let mut urls = Vec::from_iter(gates.iter().map(FaultGate::url));
        let counter_url = urls.pop().unwrap();
        let mut builder = Proxy::builder().urls(&urls).patient();
        if counter == "designated" {
            builder = builder.counter_url(&counter_url);
        }
        builder.bootstrap().await;
        let proxy = builder.start().await;

        let site = Self { proxy, here, regions, gates, _servers: servers };
        site.cut_off(None).await;
        site
    }

    /// Silently blocks traffic between `region` and the other regions, and waits for the proxy to
    /// notice. `None` heals the partition.
    async fn cut_off(&self, region: Option<char>) {
        let is_cut =
            |there: char| there != self.here && [Some(there), Some(self.here)].contains(&region);
        for (gate, there) in self.gates.iter().zip(&self.regions) {
            gate.set(GateFaults {
                requests: is_cut(*there),
                delay: round_trip(self.here, *there) / 2,
                ..GateFaults::default()
            });
        }

        until("the node states to match the partition", || async {
            let nodes = self.proxy.nodes().await.nodes;
            nodes
                .iter()
                .zip(&self.regions)
                .all(|(node, there)| (node.state() == proto::NodeState::Up) != is_cut(*there))
                .then_some(())
        })
        .await;
    }

    /// Returns the median acquire and release latency over `pairs` cycles, or `None` if the proxy
    /// cannot grant locks.
    async fn median_latencies(&self, pairs: usize) -> Option<[Duration; 2]> {
        let mut client = self.proxy.client().await;
        if self.proxy.http_get("/readyz").await.0 != 200 {
            assert_unavailable(&acquire_error(&mut client, request_for("cut")).await, &[]);
            return None;
        }

        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..pairs {
            let began = Instant::now();
            let lease =
                granted(&mut client, waiting_request(&format!("job/{}", rand::random::<u64>())))
                    .await;
            let granted_at = Instant::now();
            assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
            times[0].push(granted_at - began);
            times[1].push(granted_at.elapsed());
        }

        Some(times.map(|mut times| *times.select_nth_unstable(pairs / 2).1))
    }
}

#[tokio::test]
async fn three_regions_tolerate_one_partition_and_the_isolated_region_cannot_grant() {
    let site = RegionalProxy::start("AABBC", 'B', "quorum").await;

    for (region, least) in [(None, Some(30)), (Some('A'), Some(80)), (Some('B'), None)] {
        site.cut_off(region).await;
        let acquire = site.median_latencies(3).await.map(|[acquire, _]| acquire.as_millis());
        assert_eq!(acquire.is_some(), least.is_some(), "without {region:?}: {acquire:?} ms");
        assert!(acquire >= least, "without {region:?}: {acquire:?} ms");
    }
}

#[tokio::test]
#[ignore = "make prove-regions runs it"]
async fn measure_latency_per_region_layout() {
    println!(
        "| nodes | proxy in | counter | all is well | A cut off | B cut off | C cut off |\n|{}",
        " --- |".repeat(7)
    );

    for layout in LAYOUTS {
        for (here, counter) in
            "ABC".chars().flat_map(|here| [(here, "designated"), (here, "quorum")])
        {
            let site = RegionalProxy::start(layout, here, counter).await;
            let mut cells = Vec::new();
            for region in [None, Some('A'), Some('B'), Some('C')] {
                site.cut_off(region).await;
                let cell = |[acquire, release]: [Duration; 2]| {
                    format!("{} / {}", acquire.as_millis(), release.as_millis())
                };
                cells.push(site.median_latencies(15).await.map_or("none".to_owned(), cell));
            }
            println!("| {layout} | {here} | {counter} | {} |", cells.join(" | "));
        }
    }
}
