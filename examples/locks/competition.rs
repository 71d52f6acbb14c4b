//! Two workers compete for one job. One gets the lock, and the other either learns who holds it or
//! waits for it.
//!
//! ```sh
//! cargo run --example competition
//! ```

use std::time::Duration;

use redlockd::client::{AcquireError, Client, Lease};

mod local_cluster;
use local_cluster::{Error, LocalCluster, ensure};

const JOB: &str = "jobs/report";

/// Maximum number of attempts. Simultaneous requests can split the nodes' votes so that neither
/// wins, but this is rare.
const MAX_ATTEMPTS: usize = 20;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let stage = LocalCluster::start(1).await?;
    let ann = Client::builder(stage.proxies.clone()).owner("ann").connect().await?;
    let bob = Client::builder(stage.proxies.clone()).owner("bob").connect().await?;

    println!("ann and bob request {JOB} at the same time, without waiting:");
    let first = race_for_lock(&ann, &bob).await?;
    println!("  the winner does the job");
    first.release().await?;

    println!("both request the lock again, and this time they wait:");
    let (one, other) = tokio::join!(work_under_lock(&ann, "ann"), work_under_lock(&bob, "bob"));
    let (one, other) = (one?, other?);
    let is_disjoint = one.from >= other.to || other.from >= one.to;
    ensure(is_disjoint, "ann and bob worked at the same time")?;
    ensure(
        (one.from < other.from) == (one.token < other.token),
        "the later holder got a lower token",
    )?;
    println!("they worked one after the other, and the later holder had the higher token");

    ann.shutdown().await;
    bob.shutdown().await;
    Ok(())
}

async fn race_for_lock(ann: &Client, bob: &Client) -> Result<Lease, Error> {
    for _ in 0..MAX_ATTEMPTS {
        let (ann, bob) = tokio::join!(ann.lock(JOB).acquire(), bob.lock(JOB).acquire());
        let (lease, winner, loser, error) = match (ann, bob) {
            (Ok(_), Ok(_)) => return Err("both workers acquired the lock".into()),
            (Ok(lease), Err(error)) => (lease, "ann", "bob", error),
            (Err(error), Ok(lease)) => (lease, "bob", "ann", error),
            (Err(_), Err(_)) => {
                println!("  the votes were split and neither got the lock; retrying");
                continue;
            }
        };
        let AcquireError::Contended(by) = error else { return Err(error.into()) };
        println!("  {winner} acquired the lock with token {}", token(&lease)?);
        println!(
            "  {loser} is refused: the lock is held by {}",
            by.owner.as_deref().unwrap_or("an unknown owner")
        );
        return Ok(lease);
    }
    Err("neither worker acquired the lock in any attempt".into())
}

/// Start, end and fencing token of one worker's time under the lock.
struct WorkInterval {
    token: u64,
    from: tokio::time::Instant,
    to: tokio::time::Instant,
}

async fn work_under_lock(client: &Client, name: &str) -> Result<WorkInterval, Error> {
    let lease = client.lock(JOB).wait(Duration::from_secs(60)).acquire().await?;
    let (token, from) = (token(&lease)?, tokio::time::Instant::now());
    println!("  {name} is working with token {token}");
    tokio::time::sleep(Duration::from_millis(200)).await;
    let to = tokio::time::Instant::now();
    println!("  {name} is done");
    lease.release().await?;
    Ok(WorkInterval { token, from, to })
}

fn token(lease: &Lease) -> Result<u64, Error> {
    Ok(lease.token().ok_or("the lease has no fencing token")?.get())
}
