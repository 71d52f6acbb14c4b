//! Measures how much an unrelated client slows down while closing sessions release many leases at
//! once.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::SuiteRunner;
use crate::Error;
use crate::rpc_client::H2Client;
use crate::servers::BenchServers;
use crate::targets::client::{LockClient, LockOptions};
use crate::targets::{DEFAULT_TTL, unary};
use crate::transport::ServerAddress;

/// The pause between two cycles of the client whose latency is measured.
const CYCLE_PAUSE: Duration = Duration::from_millis(2);

/// The interval between checks for whether the leases have been released.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum time for the proxy to release all leases of the closed sessions.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(120);

/// Closes `sessions`, which hold `leases` leases in total, and waits until the leases are released.
///
/// Returns an unrelated client's median cycle time during that period, divided by its median
/// beforehand.
pub async fn measure_close_slowdown<S>(
    suite: &SuiteRunner<'_>,
    servers: &BenchServers,
    sessions: S,
    leases: u64,
) -> Result<f64, Error> {
    let mut node = servers.connect_to_nodes().await?.swap_remove(0);
    let idle = async {
        tokio::time::sleep(suite.args.window).await;
        Ok(())
    };
    let baseline = time_cycles_during(servers, idle).await?;

    // Allow a margin, because this node may lack 1% of the leases and other keys are created and
    // deleted concurrently.
    let key_threshold = node.key_count().await?.saturating_sub(leases) + leases / 100 + 10;
    let began = Instant::now();
    let end = async {
        drop(sessions);
        while node.key_count().await? > key_threshold {
            if began.elapsed() > RELEASE_TIMEOUT {
                return Err(
                    "timed out waiting for the proxy to release the leases of the closed sessions"
                        .into(),
                );
            }
            tokio::time::sleep(KEY_POLL_INTERVAL).await;
        }
        Ok(())
    };
    let during_close = time_cycles_during(servers, end).await?;

    let took = began.elapsed();
    let [baseline, during_close] = [baseline, during_close].map(median_and_longest);
    suite.bench.log(&format!(
        "{leases} leases were released in {took:.1?}; another client's cycles took {:.2?} (median) \
         and {:.2?} (max) during that time, and {:.2?} and {:.2?} before",
        during_close.0, during_close.1, baseline.0, baseline.1
    ));
    Ok(during_close.0.div_duration_f64(baseline.0))
}

fn median_and_longest(mut times: Vec<Duration>) -> (Duration, Duration) {
    times.sort();
    (times[times.len() / 2], times[times.len() - 1])
}

/// Returns the durations of a client's acquire/release cycles while `work` runs. Measures at least
/// one cycle.
///
/// The client runs on its own thread, because closing the sessions keeps the main thread as busy as
/// the proxy.
async fn time_cycles_during(
    servers: &BenchServers,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<Vec<Duration>, Error> {
    let proxy = servers.proxy();
    let (started_tx, started_rx) = oneshot::channel();
    let (running_tx, running_rx) = oneshot::channel();
    let caller = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(run_probe_client(proxy, started_tx, running_tx))
    });

    // If the client failed to start, awaiting its task below returns the error.
    if started_rx.await.is_ok() {
        work.await?;
    }
    drop(running_rx);
    caller.await?
}

async fn run_probe_client(
    proxy: ServerAddress,
    started_tx: oneshot::Sender<()>,
    running_tx: oneshot::Sender<()>,
) -> Result<Vec<Duration>, Error> {
    let mut client = unary::clients::<H2Client>(
        &[proxy],
        1,
        LockOptions { ttl: DEFAULT_TTL, wait: Duration::ZERO },
    )
    .await?
    .swap_remove(0);
    let _ = started_tx.send(());

    let mut times = Vec::new();
    while times.is_empty() || !running_tx.is_closed() {
        let began = Instant::now();
        let (held, _) = client.acquire("bystander").await.map_err(|failure| failure.message)?;
        client.release(held).await.map_err(|failure| failure.message)?;
        times.push(began.elapsed());
        tokio::time::sleep(CYCLE_PAUSE).await;
    }
    Ok(times)
}
