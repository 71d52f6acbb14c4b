//! Generates open-loop load: acquire/release cycles at a fixed rate, plus leases that are held for
//! the whole run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use redlockd::client::{AcquireError, Client, Lease, LockId, Released};
use tokio::task::{JoinHandle, JoinSet};

use super::recorder::CycleRecorder;
use crate::oracle::history::{self, Call, HeldInterval, LeaseDenial, LeaseId};
use crate::support::{Proxy, TEST_TIMEOUT, until};

/// The most work that may be in flight, as a time at the load's pace.
///
/// A machine that cannot keep up skips cycles, because a longer backlog would make calls time out.
const MAX_BACKLOG: Duration = Duration::from_millis(500);

/// Number of clients: two per proxy, so that every proxy has sessions when it is restarted.
const CLIENTS: usize = 6;

/// One cycle in this many uses a hot lock, so that some clients must wait.
const HOT_CYCLE_RATIO: u32 = 20;
const HOT_NAMES: usize = 3;
const NAMES: usize = 400;

/// Number of leases that each client holds for the whole run.
const LONG_LEASES_PER_CLIENT: usize = 8;

/// Maximum time for which a cycle holds its lock, in milliseconds.
const MAX_HOLD_MS: u64 = 20;

/// A running load generator with its clients and their long-held leases.
pub struct SteadyLoad {
    clients: Vec<Client>,
    record: CycleRecorder,
    held: Vec<HeldLease>,
    stopping: Arc<AtomicBool>,
    pace: JoinHandle<()>,
}

/// A lease that is held for the whole run.
struct HeldLease {
    lease: Lease,
    /// The lock ID at the grant. It changes when another proxy adopts the lease.
    lock_id: LockId,
    sent: Instant,
    granted_at: Instant,
    holder: usize,
}

impl SteadyLoad {
    /// Acquires the long-held leases and starts `pace` acquire/release cycles per second.
    pub async fn start(proxies: &[Proxy], record: &CycleRecorder, pace: u32) -> Self {
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let mut urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
            urls.rotate_left(number % proxies.len());
            clients.push(
                Client::builder(urls).owner(format!("client {number}")).connect().await.unwrap(),
            );
        }

        let mut held = Vec::new();
        for (holder, client) in clients.iter().enumerate() {
            for number in 0..LONG_LEASES_PER_CLIENT {
                let sent = Instant::now();
                let lease =
                    client.lock(format!("leader/{holder}/{number}")).acquire().await.unwrap();
                held.push(HeldLease {
                    lock_id: lease.lock_id(),
                    lease,
                    sent,
                    granted_at: Instant::now(),
                    holder,
                });
            }
        }

        let stopping = Arc::new(AtomicBool::new(false));
        let pace = tokio::spawn(keep_pace(pace, clients.clone(), record.clone(), stopping.clone()));
        Self { clients, record: record.clone(), held, stopping, pace }
    }

    /// Asserts that one long-held lease per client is still valid and that another client cannot
    /// acquire it.
    pub async fn assert_leases_held(&self) {
        for HeldLease { lease, holder, .. } in self.held.iter().step_by(LONG_LEASES_PER_CLIENT) {
            assert!(lease.is_valid(), "{} is lost", lease.name());
            let other = &self.clients[(holder + 1) % CLIENTS];
            match other.lock(lease.name()).acquire().await {
                Err(AcquireError::Contended(_)) => {}
                result => panic!("{} is held, but another client got {result:?}", lease.name()),
            }
        }
    }

    /// Asserts that every long-held lease has a new lock ID, which shows that another proxy adopted
    /// it.
    pub fn assert_leases_moved(&self) {
        for HeldLease { lease, lock_id, .. } in &self.held {
            assert!(
                lease.lock_id() != *lock_id,
                "{}: its proxy was drained, and it did not move",
                lease.name()
            );
        }
    }

    /// Stops the load after at least one contended acquire. Waits for in-flight cycles, releases
    /// the long-held leases and shuts the clients down.
    pub async fn end(self) {
        self.assert_leases_held().await;
        until("somebody to wait for a lock", || async {
            (self.record.state().waits() > 0).then_some(())
        })
        .await;

        self.stopping.store(true, Ordering::Relaxed);
        self.pace.await.unwrap();

        for HeldLease { lease, sent, granted_at, holder, .. } in self.held {
            let id = record_lease(&self.record, holder, &lease, sent, granted_at);
            release_and_record(&self.record, id, lease).await;
        }
        for client in self.clients {
            client.shutdown().await;
        }
    }
}

async fn keep_pace(
    pace: u32,
    clients: Vec<Client>,
    record: CycleRecorder,
    stopping: Arc<AtomicBool>,
) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / pace);
    let mut cycles = JoinSet::new();
    while !stopping.load(Ordering::Relaxed) {
        // The interval catches up on missed ticks.
        let due = ticks.tick().await.into_std();
        while let Some(ended) = cycles.try_join_next() {
            ended.unwrap();
        }

        record.state().due += 1;
        if ticks.period() * cycles.len() as u32 >= MAX_BACKLOG {
            continue;
        }

        let holder = rand::random_range(0..clients.len());
        cycles.spawn(run_cycle(clients[holder].clone(), holder, record.clone(), due));
    }
    cycles.join_all().await;
}

fn random_name() -> String {
    match rand::random_ratio(1, HOT_CYCLE_RATIO) {
        true => format!("hot/{}", rand::random_range(0..HOT_NAMES)),
        false => format!("job/{}", rand::random_range(0..NAMES)),
    }
}

/// Acquires a lock, holds it briefly and releases it, recording each step.
async fn run_cycle(client: Client, holder: usize, record: CycleRecorder, due: Instant) {
    let name = random_name();
    let sent = Instant::now();
    let result = client.lock(&name).wait(TEST_TIMEOUT).acquire().await;
    let answered = Instant::now();
    record_call(&record, format!("client {holder}: acquire {name}"), sent, answered, TEST_TIMEOUT);

    let lease = match result {
        Ok(lease) => lease,
        Err(error) => return record.fail(format!("client {holder}: acquire {name}: {error}")),
    };
    let id = record_lease(&record, holder, &lease, sent, answered);

    tokio::time::sleep(Duration::from_millis(rand::random_range(0..MAX_HOLD_MS))).await;
    if release_and_record(&record, id, lease).await {
        let ended = record.now();
        record.state().cycles.push((record.at(due), ended));
    }
}

fn record_call(
    record: &CycleRecorder,
    what: String,
    sent: Instant,
    answered: Instant,
    wait: Duration,
) {
    let sent = record.at(sent);
    let answered = record.at(answered);
    record.state().history.calls.push(Call {
        what,
        sent,
        answered: Some(answered),
        due: sent + wait + TEST_TIMEOUT,
    });
}

/// Records a grant with its current validity, which renewals may later extend.
fn record_lease(
    record: &CycleRecorder,
    holder: usize,
    lease: &Lease,
    sent: Instant,
    granted_at: Instant,
) -> LeaseId {
    let not_before = record.at(sent);
    let granted_by = record.at(granted_at);
    let held = HeldInterval { from: granted_by, until: record.at(lease.valid_until().into_std()) };
    let lease = history::Lease {
        shared: false,
        name: lease.name().to_owned(),
        client: format!("client {holder}"),
        token: lease.token().map(|token| token.get()),
        not_before,
        granted_by,
        held: Some(held),
    };

    let leases = &mut record.state().history.leases;
    leases.push(lease);
    leases.len() - 1
}

/// Releases a lease and records the result. Returns whether the lease was still valid and the
/// release freed the lock.
async fn release_and_record(record: &CycleRecorder, id: LeaseId, lease: Lease) -> bool {
    let was_valid = lease.is_valid();
    let name = lease.name().to_owned();
    let sent = Instant::now();
    let until = record.at(lease.valid_until().into_std().min(sent));
    if let Some(held) = &mut record.state().history.leases[id].held {
        held.until = until;
    }

    if !was_valid {
        record.fail(format!("{name} was lost while it was held"));
        return false;
    }

    let released = lease.release().await;
    record_call(record, format!("release {name}"), sent, Instant::now(), Duration::ZERO);
    if released == Ok(Released::NotHeld) {
        let denial = LeaseDenial { at: record.now(), lease: id, what: "release".to_owned() };
        record.state().history.denials.push(denial);
    }
    if released != Ok(Released::Freed) {
        record.fail(format!("release {name}: {released:?}"));
    }
    released == Ok(Released::Freed)
}
