//! A holder crashes without releasing its lock, and the lock becomes free when its TTL expires.
//!
//! ```sh
//! cargo run --example crashed_holder
//! ```

use std::process::Stdio;
use std::time::{Duration, Instant};

use redlockd::client::{AcquireError, Client};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

mod local_cluster;
use local_cluster::{Error, LocalCluster, ensure};

const JOB: &str = "jobs/report";

/// Lease TTL, which is the longest that a crashed holder's lock stays taken.
const TTL: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<(), Error> {
    // The holder runs in a child process, so that it can be killed.
    match std::env::args().nth(1) {
        Some(proxy) => run_holder(proxy).await,
        None => run_demo().await,
    }
}

/// Runs the holder process: acquires the lock, prints its token and never releases it.
async fn run_holder(proxy: String) -> Result<(), Error> {
    let client = Client::builder([proxy]).owner("the holder").connect().await?;
    let lease = client.lock(JOB).ttl(TTL).acquire().await?;
    println!("{}", lease.token().ok_or("the lease has no fencing token")?);
    Err(lease.lost().await.into())
}

async fn run_demo() -> Result<(), Error> {
    let stage = LocalCluster::start(1).await?;
    let program = std::env::current_exe()?;
    let mut holder = Command::new(program)
        .args(&stage.proxies)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines =
        BufReader::new(holder.stdout.take().ok_or("the holder's stdout is not piped")?).lines();
    let first_token: u64 =
        lines.next_line().await?.ok_or("the holder exited before acquiring the lock")?.parse()?;
    println!(
        "the holder acquired the lock with token {first_token}; the TTL is {TTL:?} and the lease is being renewed"
    );

    let client = Client::connect(stage.proxies.clone()).await?;
    match client.lock(JOB).acquire().await {
        Err(AcquireError::Contended(by)) => {
            println!(
                "a second client is refused: the lock is held by {}",
                by.owner.as_deref().unwrap_or("an unknown owner")
            );
        }
        Err(error) => return Err(error.into()),
        Ok(_) => return Err("two clients hold the lock at once".into()),
    }

    holder.kill().await?;
    let crashed = Instant::now();
    println!("the holder is killed: its lease is neither released nor renewed");
    let lease = client.lock(JOB).wait(Duration::from_secs(60)).acquire().await?;
    let token = lease.token().ok_or("the lease has no fencing token")?.get();
    println!(
        "the second client acquired the lock {:.1?} after the crash, with token {token}",
        crashed.elapsed()
    );
    ensure(token > first_token, "the fencing token did not increase")?;
    lease.release().await?;
    client.shutdown().await;
    Ok(())
}
