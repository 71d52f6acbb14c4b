//! Tests that the validity reported to a client ends before the keys expire on the nodes.
//!
//! Expiry is read as an absolute time with `PEXPIRETIME`. The client and the servers share one wall
//! clock here, so the result does not depend on when it is read.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::RngExt;
use tokio::time::sleep;

use super::*;

/// Simultaneous readings of the monotonic and wall clocks, used to convert between them.
#[derive(Clone, Copy)]
struct ClockAnchor {
    monotonic: Instant,
    wall_ms: f64,
}

impl ClockAnchor {
    fn read() -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        Self { monotonic: Instant::now(), wall_ms: wall.as_secs_f64() * 1e3 }
    }

    fn wall_ms(self, at: Instant) -> f64 {
        self.wall_ms + (at - self.monotonic).as_secs_f64() * 1e3
    }
}

struct LeaseSample {
    key: String,
    /// End of the lease's validity, as Unix time in milliseconds.
    lease_ends: f64,
    lock_id: String,
}

impl LeaseSample {
    /// Computes the lease's end as `t_send + served_for + validity`, the formula from the protobuf
    /// schema.
    fn new(
        name: &str,
        sent: Instant,
        served_for: Option<prost_types::Duration>,
        validity: Option<prost_types::Duration>,
        clocks: ClockAnchor,
        lock_id: String,
    ) -> Self {
        let ends = sent + std_duration(served_for) + std_duration(validity);
        Self { key: format!("lock:{name}"), lease_ends: clocks.wall_ms(ends), lock_id }
    }
}

const EXPIRY_TIMES_SCRIPT: &str = "local ends = {} for i, key in ipairs(KEYS) do ends[i] = redis.call('PEXPIRETIME', key) end return ends";

/// Returns the number of milliseconds by which a quorum's keys outlive each lease, in ascending
/// order.
fn margins(cluster: &Cluster, samples: &[LeaseSample]) -> Vec<f64> {
    let mut args =
        vec!["EVAL".to_owned(), EXPIRY_TIMES_SCRIPT.to_owned(), samples.len().to_string()];
    args.extend(samples.iter().map(|sample| sample.key.clone()));
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let ends: Vec<Vec<f64>> = cluster
        .nodes
        .iter()
        .map(|node| node.cli(&args).lines().map(|line| line.parse().unwrap()).collect())
        .collect();

    let quorum = cluster.nodes.len() / 2 + 1;
    let mut margins: Vec<f64> = (0..samples.len())
        .map(|index| {
            // A missing key has the expiry time -2.
            let mut on_nodes: Vec<f64> = ends.iter().map(|node| node[index]).collect();
            on_nodes.sort_by(|a, b| b.total_cmp(a));
            on_nodes[quorum - 1] - samples[index].lease_ends
        })
        .collect();
    margins.sort_by(f64::total_cmp);
    margins
}

fn assert_margins(what: &str, margins: &[f64]) {
    let least = margins[0];
    let median = margins[margins.len() / 2];
    let most = margins[margins.len() - 1];
    println!(
        "{what}: keys outlive {} leases by {least:.2} ms at least, {median:.2} in the middle, {most:.2} at most",
        margins.len()
    );

    // The drift allowance covers the servers' rounding to whole milliseconds.
    assert!(least >= 0.0, "a lease ends {} ms after its keys", -least);
}

/// Checks each lease, and returns the validities that the responses report.
async fn check_all(
    client: &mut LockServiceClient<Channel>,
    samples: &[LeaseSample],
    clocks: ClockAnchor,
) -> Vec<LeaseSample> {
    let mut checked = Vec::new();
    for sample in samples {
        let sent = Instant::now();
        let outcome = check(client, &sample.lock_id).await;
        let proto::check_response::Outcome::Held(held) = outcome else { panic!("{outcome:?}") };

        let name = sample.key.strip_prefix("lock:").unwrap();
        checked.push(LeaseSample::new(
            name,
            sent,
            held.served_for,
            held.validity,
            clocks,
            sample.lock_id.clone(),
        ));
    }
    checked
}

/// Renews each lease with a random TTL, and returns the validities that the responses report.
async fn renew_all(
    client: &mut LockServiceClient<Channel>,
    samples: &[LeaseSample],
    clocks: ClockAnchor,
    rng: &mut StdRng,
) -> Vec<LeaseSample> {
    let mut renewed = Vec::new();
    for sample in samples {
        let sent = Instant::now();
        let ttl = rng.random_range(1_000..280_000);
        let outcome = renew(client, &sample.lock_id, millis(ttl)).await;
        let proto::renew_response::Outcome::Renewed(lease) = outcome else { panic!("{outcome:?}") };

        let name = sample.key.strip_prefix("lock:").unwrap();
        renewed.push(LeaseSample::new(
            name,
            sent,
            lease.served_for,
            lease.validity,
            clocks,
            sample.lock_id.clone(),
        ));
    }
    renewed
}

#[tokio::test]
async fn validity_ends_before_the_keys_expire() {
    let mut rng = seeded_rng();
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let clocks = ClockAnchor::read();

    // Delay some votes, so that the validity has elapsed time to account for.
    let mut samples = Vec::new();
    let mut held_back = 0;
    for number in 0..300 {
        let name = format!("orders/{number}");
        let ttl = rng.random_range(200_000..280_000);
        if rng.random_ratio(1, 3) {
            held_back += 1;
            let hold =
                if rng.random() { FaultGate::hold_requests } else { FaultGate::hold_replies };
            gates.iter().for_each(hold);
            let pause = Duration::from_micros(rng.random_range(0..20_000));
            let gates = gates.clone();
            tokio::spawn(async move {
                sleep(pause).await;
                gates.iter().for_each(FaultGate::open);
            });
        }

        let request = proto::AcquireRequest { ttl: millis(ttl), ..request_for(&name) };
        let sent = Instant::now();
        let grant = granted(&mut client, request).await;
        samples.push(LeaseSample::new(
            &name,
            sent,
            grant.served_for,
            grant.validity,
            clocks,
            grant.lock_id,
        ));
    }

    assert!(held_back > 50);
    // The unsent SETs of the last grants are no part of any quorum that counted.
    assert_margins("granted", &margins(&cluster, &samples));

    // The validity that `Check` reports must also end before the keys expire.
    let checked = check_all(&mut client, &samples, clocks).await;
    assert_margins("checked", &margins(&cluster, &checked));

    // So must the validity of a renewal. A renewal with a shorter TTL leaves the keys unchanged.
    let renewed = renew_all(&mut client, &samples, clocks, &mut rng).await;
    assert_margins("renewed", &margins(&cluster, &renewed));
    for (before, after) in samples.iter().zip(&renewed) {
        assert_eq!(after.key, before.key);
    }

    for sample in samples {
        assert_eq!(release(&mut client, &sample.lock_id).await, ReleaseOutcome::Released);
    }
    cluster.wait_for_no_keys().await;
}

/// Repeats the check as an operator would, by running `PTTL` right after each grant.
#[tokio::test]
async fn redis_cli_sees_keys_that_live_longer_than_their_leases() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;
    let mut client = proxy.client().await;

    for number in 0..20 {
        let name = format!("orders/{number}");
        let sent = Instant::now();
        let grant = granted(&mut client, long_lease_request(&name)).await;
        let ends = sent + std_duration(grant.served_for) + std_duration(grant.validity);

        let outlive = cluster.nodes.iter().filter(|node| {
            let left: i64 = node.cli(&["PTTL", &format!("lock:{name}")]).parse().unwrap();
            // The key had this left at some moment before now.
            u64::try_from(left)
                .is_ok_and(|left| Instant::now() + Duration::from_millis(left) >= ends)
        });
        assert!(outlive.count() >= 2);
        assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);
    }
}
