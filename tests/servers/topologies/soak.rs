//! Runs every lock type while a cluster's shards fail over, die and reshard, one at a time.
//!
//! `DURATION` extends the run beyond one fault of each kind.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redlockd::client::{Client, Lease, LockRequest, Released};
use redlockd::dev::redis_cluster::RedisCluster;
use tokio::task::JoinSet;

use crate::fixture::*;
use crate::support::*;

const TTL: Duration = Duration::from_secs(20);

/// A lock type, as a request and the resources that it uses with their weights. A resource admits
/// holders up to a total weight of 2.
type LockType = (fn(&Client) -> LockRequest, &'static [(&'static str, u8)]);

const LOCK_TYPES: [LockType; 9] = [
    (|client| client.lock("plain"), &[("plain", 2)]),
    (|client| client.lock("book"), &[("book", 2)]),
    (|client| client.lock("book").shared(), &[("book", 1)]),
    (|client| client.lock("pool").slots(2), &[("pool", 1)]),
    (|client| client.lock("pool").slots(2), &[("pool", 1)]),
    (|client| client.lock("left").and("right"), &[("left", 2), ("right", 2)]),
    (|client| client.lock("right"), &[("right", 2)]),
    (|client| client.lock("//tree").subtree(), &[("leaf", 2)]),
    (|client| client.lock("//tree/leaf"), &[("leaf", 2)]),
];

/// What the callers have observed.
#[derive(Default)]
struct Observations {
    weights: Mutex<HashMap<&'static str, u8>>,
    /// The highest token of each lock name's exclusive leases.
    tokens: Mutex<HashMap<String, u64>>,
    grants: AtomicU64,
    unconfirmed_releases: AtomicU64,
    stop: AtomicBool,
}

impl Observations {
    fn enter(&self, lease: &Lease, resources: &[(&'static str, u8)]) {
        for (resource, weight) in resources {
            let mut weights = self.weights.lock().unwrap();
            let total = weights.entry(resource).or_default();
            *total += weight;
            assert!(*total <= 2, "the holders of {resource} overlap");
        }

        if resources[0].1 == 2 {
            let token = lease.token().unwrap().get();
            let previous = self.tokens.lock().unwrap().insert(lease.name().to_owned(), token);
            assert!(previous < Some(token), "{}: {token} follows {previous:?}", lease.name());
        }
        self.grants.fetch_add(1, Ordering::Relaxed);
    }

    fn leave(&self, resources: &[(&'static str, u8)]) {
        for (resource, weight) in resources {
            *self.weights.lock().unwrap().get_mut(resource).unwrap() -= weight;
        }
    }
}

async fn run_caller(client: Client, (request, resources): LockType, observed: Arc<Observations>) {
    while !observed.stop.load(Ordering::Relaxed) {
        let lease = request(&client).ttl(TTL).wait(4 * TEST_TIMEOUT).acquire().await.unwrap();
        observed.enter(&lease, resources);
        tokio::time::sleep(Duration::from_millis(10)).await;
        observed.leave(resources);

        match lease.release().await {
            Ok(released) => assert_eq!(released, Released::Freed, "{resources:?}"),
            // A lease on two nodes has no quorum to end it while one is down, if the third has a
            // guard.
            Err(error) => {
                println!("unconfirmed release of {resources:?}: {error}");
                observed.unconfirmed_releases.fetch_add(1, Ordering::Relaxed);
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Applies the fault number `round` to one slot. Returns a member that must be restarted
/// afterwards.
fn inject(cluster: &mut RedisCluster, round: usize) -> Option<usize> {
    let slot = SLOTS[(round + round / 3) % 3];
    match round % 3 {
        0 => drop(cluster.fail_over(slot).unwrap()),
        1 => {
            let primary = cluster.primary_of(slot).unwrap();
            cluster.kill(primary);
            cluster.primary_of(slot).unwrap();
            return Some(primary);
        }
        _ => {
            let used = SLOTS.map(|slot| cluster.primary_of(slot).unwrap());
            let spare = cluster.primaries().into_iter().find(|primary| !used.contains(primary));
            cluster.move_slot(slot, spare.unwrap()).unwrap();
        }
    }
    None
}

#[tokio::test(flavor = "multi_thread")]
async fn no_lock_type_is_lost_or_granted_twice() {
    let duration = std::env::var("DURATION")
        .map_or(Duration::ZERO, |text| humantime::parse_duration(&text).unwrap());
    let mut cluster = RedisCluster::start(Some(&server_program()), 4, 1, |_| Vec::new()).unwrap();
    let first = bootstrap_and_serve(&cluster.url(), &[]).await;
    let second = patient_proxy(&cluster.url()).start().await;
    let proxies = [first, second];

    let observed = Arc::new(Observations::default());
    let mut callers = JoinSet::new();
    let mut clients = Vec::new();
    for proxy in &proxies {
        let client = Client::connect([proxy.url()]).await.unwrap();
        for lock_type in LOCK_TYPES {
            callers.spawn(run_caller(client.clone(), lock_type, observed.clone()));
        }
        clients.push(client);
    }

    let lock = |name: &str| clients[0].lock(name).ttl(TTL);
    let mut kept = Vec::new();
    for request in [
        lock("kept"),
        lock("kept/read").shared(),
        lock("kept/a").and("kept/b"),
        lock("//kept").subtree(),
    ] {
        kept.push(request.acquire().await.unwrap());
    }

    let started = Instant::now();
    let mut rounds = 0;
    while rounds < 3 || started.elapsed() < duration {
        let hold = lock(&format!("hold/{rounds}")).at_most_every(Duration::from_secs(86_400));
        hold.acquire().await.unwrap().release().await.unwrap();

        if let Some(killed) = inject(&mut cluster, rounds) {
            cluster.restart(killed).unwrap();
        }
        cluster.wait_until_stable().unwrap();
        for proxy in &proxies {
            wait_until_settled(proxy, &cluster).await;
        }

        assert!(callers.try_join_next().is_none(), "a caller failed in round {rounds}");
        assert!(kept.iter().all(Lease::is_valid), "a lease was lost in round {rounds}");
        rounds += 1;
    }

    observed.stop.store(true, Ordering::Relaxed);
    callers.join_all().await;

    let holds = (0..rounds).map(|round| format!("hold/{round}"));
    for name in holds.chain(["kept", "kept/read", "kept/b", "//kept/leaf"].map(str::to_owned)) {
        assert!(clients[1].lock(&name).try_acquire().await.unwrap().is_none(), "{name} was lost");
    }

    let grants = observed.grants.load(Ordering::Relaxed);
    assert!(grants > 20, "the test checked too little: {grants}");

    let unconfirmed = observed.unconfirmed_releases.load(Ordering::Relaxed);
    let elapsed = started.elapsed();
    println!("{rounds} faults, {grants} grants, {unconfirmed} unconfirmed releases in {elapsed:?}");
    assert!(unconfirmed <= grants / 100, "too many releases failed");
}
