//! Three replicas of a service take turns under one lock while the Redis nodes fail one by one.
//!
//! ```sh
//! cargo run --example failing_nodes
//! ```
//!
//! The replicas increment a shared counter that rejects stale fencing tokens. If two replicas ever
//! worked at once, an increment would be lost or rejected.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::Signal;
use redlockd::client::{AcquireError, Client, Lease, Token};
use redlockd::fenced::FencedRegister;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod local_cluster;
use local_cluster::{Error, LocalCluster, ensure};

const SERVICE: &str = "services/billing";
const REPLICAS: [&str; 3] = ["replica 1", "replica 2", "replica 3"];

/// Number of increments that a replica performs each time it holds the lock.
const STEPS_PER_TURN: usize = 5;

/// Number of increments to wait for between two node failures.
const STEPS_BETWEEN_FAILURES: usize = 30;

/// Maximum time to wait for the lock or for progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// State shared by the replicas: the protected counter, and statistics for checking the result.
struct ServiceState {
    /// Name of the replica that is currently working, if any.
    working: Mutex<Option<&'static str>>,
    /// Number of successful increments.
    steps: AtomicUsize,
    /// Number of times that two replicas worked at once or a token was rejected as stale.
    faults: AtomicUsize,
    /// Number of completed turns per replica.
    turns: [AtomicUsize; REPLICAS.len()],
    number: FencedRegister<usize>,
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let stage = LocalCluster::start(2).await?;
    let service = Arc::new(ServiceState::new());
    let end = CancellationToken::new();
    let mut replicas = JoinSet::new();
    for (index, name) in REPLICAS.into_iter().enumerate() {
        let mut proxies = stage.proxies.clone();
        proxies.rotate_left(index % stage.proxies.len());
        replicas.spawn(replica(name, index, proxies, service.clone(), end.clone()));
    }

    service.wait_for_progress("with five nodes").await?;
    for node in 0..5 {
        stage.signal(node, Signal::SIGSTOP)?;
        service.wait_for_progress(&format!("while node {} is stopped", node + 1)).await?;
        stage.signal(node, Signal::SIGCONT)?;
    }
    for node in [1, 3] {
        stage.signal(node, Signal::SIGKILL)?;
        service.wait_for_progress(&format!("after node {} has been killed", node + 1)).await?;
    }
    end.cancel();
    while let Some(replica) = replicas.join_next().await {
        replica??;
    }
    service.verify()?;

    stage.signal(4, Signal::SIGKILL)?;
    // By default, the client would retry for 10 s.
    let client = Client::builder(stage.proxies.clone()).patience(Duration::from_secs(2));
    let client = client.connect().await?;
    match client.lock(SERVICE).acquire().await {
        Err(AcquireError::Unavailable { .. }) => {
            println!(
                "after a third node has been killed, no lock is granted: two of five nodes are not a quorum"
            )
        }
        other => {
            return Err(format!(
                "expected UNAVAILABLE with only two of five nodes, but got {other:?}"
            )
            .into());
        }
    }
    Ok(())
}

/// Runs one replica, which repeatedly acquires the lock, works and releases it until `end` is
/// cancelled.
async fn replica(
    name: &'static str,
    index: usize,
    proxies: Vec<String>,
    service: Arc<ServiceState>,
    end: CancellationToken,
) -> Result<(), Error> {
    let client = Client::builder(proxies).owner(name).connect().await?;
    while !end.is_cancelled() {
        let request = client.lock(SERVICE).wait(PROGRESS_TIMEOUT);
        // If the lease is lost, the work is cancelled before another replica can acquire it.
        let turn = client.with_lock(request, async |lease| service.turn(name, lease).await).await;
        match turn {
            Ok(()) => count(&service.turns[index]),
            Err(error) => println!("  {name}: {error}; retrying"),
        }
    }
    client.shutdown().await;
    Ok(())
}

fn count(counter: &AtomicUsize) {
    counter.fetch_add(1, Ordering::SeqCst);
}

/// Guard that clears the name of the working replica when dropped.
struct WorkingGuard<'a>(&'a ServiceState);

impl Drop for WorkingGuard<'_> {
    fn drop(&mut self) {
        *self.0.working() = None;
    }
}

impl ServiceState {
    fn new() -> Self {
        let (working, steps, faults, turns) = Default::default();
        Self { working, steps, faults, turns, number: FencedRegister::new(0) }
    }

    fn working(&self) -> std::sync::MutexGuard<'_, Option<&'static str>> {
        self.working.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    async fn turn(&self, name: &'static str, lease: &Lease) {
        if let Some(other) = self.working().replace(name) {
            println!("  {name} is working at the same time as {other}");
            count(&self.faults);
        }
        let _working = WorkingGuard(self);
        // A token is always present, because the request requires one.
        let Some(token) = lease.token().and_then(|token| Token::new(token.get())) else { return };
        for _ in 0..STEPS_PER_TURN {
            let Ok(number) = self.number.read(token) else { return count(&self.faults) };
            tokio::time::sleep(Duration::from_millis(5)).await;
            match self.number.write(token, number + 1) {
                Ok(()) => count(&self.steps),
                Err(_) => count(&self.faults),
            }
        }
    }

    /// Waits until the replicas have performed another `STEPS_BETWEEN_FAILURES` increments.
    async fn wait_for_progress(&self, when: &str) -> Result<(), Error> {
        let before = self.steps.load(Ordering::SeqCst);
        let more = async {
            while self.steps.load(Ordering::SeqCst) < before + STEPS_BETWEEN_FAILURES {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(PROGRESS_TIMEOUT, more)
            .await
            .map_err(|_| format!("the replicas made no progress {when}"))?;
        println!("work continues {when}: {} steps so far", self.steps.load(Ordering::SeqCst));
        Ok(())
    }

    fn verify(&self) -> Result<(), Error> {
        let (steps, faults, number) = (
            self.steps.load(Ordering::SeqCst),
            self.faults.load(Ordering::SeqCst),
            self.number.peek(),
        );
        let turns: Vec<usize> =
            self.turns.iter().map(|turns| turns.load(Ordering::SeqCst)).collect();
        ensure(faults == 0, format!("two replicas worked at once {faults} times"))?;
        ensure(number == steps, format!("the counter is {number} after {steps} increments"))?;
        ensure(
            turns.iter().all(|turns| *turns > 0),
            format!("a replica never acquired the lock; turns per replica: {turns:?}"),
        )?;
        println!(
            "the three replicas did {steps} steps in {turns:?} turns and the counter is {number}: no two worked at once"
        );
        Ok(())
    }
}
