//! The `redlockd-bench contended` command, which measures whether slow jobs at several proxies get
//! a lock in their order of arrival. etcd has one queue, and serves as the reference.

use std::time::Duration;

use clap::{Args, value_parser};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::commands::arguments::parse_window_length;
use crate::driver::checker::SafetyChecker;
use crate::report::labels::number;
use crate::report::summary::build_warning;
use crate::report::table::markdown;
use crate::rpc_client::H2Client;
use crate::servers::etcd::{EtcdArgs, EtcdServer};
use crate::servers::{BenchServers, ServersArgs};
use crate::targets::client::{LockClient, LockOptions};
use crate::targets::{DEFAULT_TTL, etcd, unary};
use crate::{Error, output};

const HOLD: Duration = Duration::from_millis(250);

const WARM_UP: Duration = Duration::from_millis(200);

const OPTIONS: LockOptions = LockOptions { ttl: DEFAULT_TTL, wait: Duration::from_secs(60) };

/// The time after which a client of etcd, which has no wait timeout, counts as stuck.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(90);

/// The number of clients at each proxy, for each row.
const LAYOUTS: [&[usize]; 4] = [&[2, 1], &[20, 1], &[2, 2, 2], &[8, 2, 1]];

const COLUMNS: [&str; 5] =
    ["clients per proxy", "longest wait ms", "etcd", "most overtakers", "etcd"];

/// Compare the order of grants and the longest wait with etcd's, for one lock at several proxies
///
/// The command starts three nodes and three proxies on loopback. Every client waits for the same
/// lock, holds it for 250 ms and waits again. For other contended workloads, use
/// `load --names one --wait 1m`.
///
/// The exit code is 1 if two clients hold the lock at once, a fencing token does not increase, or a
/// request fails.
#[derive(Args, Debug)]
pub struct ContendedArgs {
    /// Run only this benchmark
    #[arg(long, value_parser = ["order"], hide = true)]
    parts: Option<String>,
    /// Duration of each measurement window [default: 3s; with --quick: 500ms]
    #[arg(long, value_parser = parse_window_length)]
    window: Option<Duration>,
    /// Number of measurement windows for each row, which run without a pause
    #[arg(long, value_parser = value_parser!(u16).range(1..=1000), default_value_t = 5)]
    rounds: u16,
    /// Finish sooner, with less accurate results
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    pub servers: ServersArgs,
}

/// The start and the end of a successful acquire.
struct Wait {
    started: Instant,
    granted: Instant,
}

/// Measures each layout, prints the report and returns the problems found.
///
/// Must be called from the main thread, because it starts server processes.
pub async fn run(args: &ContendedArgs, servers: &BenchServers) -> Result<Vec<String>, Error> {
    servers.wait_until_ready().await?;
    let server = EtcdServer::start(&args.etcd).await?;
    let window = args.window.unwrap_or(Duration::from_millis(if args.quick { 500 } else { 3000 }));
    let time = window * args.rounds.into();

    let mut rows = Vec::new();
    for layout in LAYOUTS {
        let label = Vec::from_iter(layout.iter().map(usize::to_string)).join(", ");
        output::note(&format!("{label} clients per proxy with holds of {HOLD:?}, for {time:?}"));

        let mut ours = Vec::new();
        for (proxy, count) in servers.proxies().into_iter().zip(layout) {
            ours.extend(unary::clients::<H2Client>(&[proxy], *count, OPTIONS).await?);
        }
        let mut etcds = etcd::clients(&server, ours.len()).await?;

        // A proxy's first grant also reserves a token block, and its first waiter subscribes.
        compete(&mut ours, Duration::ZERO, WARM_UP).await?;
        compete(&mut etcds, Duration::ZERO, WARM_UP).await?;
        // The clients mostly sleep, so both targets can run at the same time.
        let (ours, etcds) =
            tokio::try_join!(compete(&mut ours, HOLD, time), compete(&mut etcds, HOLD, time))?;

        let waits = [&ours, &etcds].map(|waits| number(longest(waits).as_secs_f64() * 1000.0));
        let overtakers = [&ours, &etcds].map(|waits| most_overtakers(waits).to_string());
        rows.push([label].into_iter().chain(waits).chain(overtakers).collect());
    }

    let warning = build_warning(!cfg!(debug_assertions), servers.has_unoptimized_proxy().await);
    output::report(&warning.unwrap_or_default())?;
    let table = markdown(1, &COLUMNS, &rows);
    output::report(&format!(
        "Clients that each hold one lock for {HOLD:?}, for {time:?}\n\n{table}"
    ))?;

    let left = servers.count_leftover_keys("").await?.keys;
    Ok(Vec::from_iter((left > 0).then(|| format!("{left} lock keys remained on the Redis nodes"))))
}

/// Lets every client repeatedly hold the lock for `hold`, until `time` has passed. Fails on the
/// first failed request or safety violation.
async fn compete(
    clients: &mut [impl LockClient],
    hold: Duration,
    time: Duration,
) -> Result<Vec<Wait>, Error> {
    let (checker, end) = (&SafetyChecker::default(), Instant::now() + time);
    let runs = clients.iter_mut().enumerate().map(|(number, client)| async move {
        // Staggered starts give the clients a definite order of arrival.
        sleep(hold / 10 * number as u32).await;

        let mut waits = Vec::new();
        while Instant::now() < end {
            let started = Instant::now();
            let acquire = tokio::time::timeout(ACQUIRE_TIMEOUT, client.acquire("contended/order"));
            let (held, lease) =
                acquire.await.map_err(|_| format!("no grant within {ACQUIRE_TIMEOUT:?}"))??;
            let granted = Instant::now();
            checker.record_grant(number, granted, lease).map_err(|it| it.to_string())?;
            waits.push(Wait { started, granted });

            sleep(hold).await;
            checker.record_release(number);
            client.release(held).await?;
        }
        Ok::<_, Error>(waits)
    });
    Ok(try_join_all(runs).await?.into_iter().flatten().collect())
}

fn longest(waits: &[Wait]) -> Duration {
    waits.iter().map(|wait| wait.granted - wait.started).max().unwrap_or_default()
}

/// Returns the highest number of acquires that started after one acquire, but were granted before it.
fn most_overtakers(waits: &[Wait]) -> usize {
    let overtakers = |own: &Wait| {
        let later = waits.iter().filter(|other| other.started > own.started);
        later.filter(|other| other.granted < own.granted).count()
    };
    waits.iter().map(overtakers).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::targets::client::{ObservedLease, OperationError};

    #[test]
    fn an_overtaker_starts_later_and_is_granted_earlier() {
        let origin = Instant::now();
        let most = |spans: [(u32, u32); 3]| {
            most_overtakers(&spans.map(|(started, granted)| Wait {
                started: origin + started * HOLD,
                granted: origin + granted * HOLD,
            }))
        };

        assert_eq!(most([(0, 5), (1, 6), (2, 7)]), 0);
        assert_eq!(most([(0, 6), (1, 7), (2, 5)]), 1);
        assert_eq!(most([(0, 7), (1, 5), (2, 6)]), 2);
    }

    /// A client whose every acquire is granted.
    struct AlwaysGranted;

    impl LockClient for AlwaysGranted {
        type Held = ();

        async fn acquire(&mut self, _: &str) -> Result<((), ObservedLease), OperationError> {
            Ok(((), ObservedLease { expires_at: Instant::now() + DEFAULT_TTL, token: None }))
        }

        async fn release(&mut self, (): ()) -> Result<(), OperationError> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn two_holders_fail_the_run() {
        assert_eq!(compete(&mut [AlwaysGranted], HOLD, HOLD * 5 / 2).await.unwrap().len(), 3);
        let outcome = compete(&mut [AlwaysGranted, AlwaysGranted], HOLD, HOLD).await;
        assert!(outcome.is_err_and(|error| error.to_string().starts_with("TWO HOLDERS")));
    }
}
