//! Measures whether slow jobs at several proxies get a lock in their order of arrival. etcd has one
//! queue, and serves as the reference.

use std::time::Duration;

use super::ContentionRunner;
use super::report::{GoalMetric, GoalThreshold, ResultTable, number};
use crate::driver::contenders::{ContentionStats, LOCK_OPTIONS, LockContenders, TimedAcquire};
use crate::rpc_client::H2Client;
use crate::servers::etcd::EtcdServer;
use crate::stats::LatencySamples;
use crate::targets::{etcd, unary};
use crate::{Error, output};

const HOLD: Duration = Duration::from_millis(250);

const WARM_UP: Duration = Duration::from_millis(200);

/// The number of clients at each proxy, for each row.
const LAYOUTS: [&[usize]; 4] = [&[2, 1], &[20, 1], &[2, 2, 2], &[8, 2, 1]];

const NAME: &str = "contended/order";

const COLUMNS: [&str; 5] =
    ["clients per proxy", "longest wait ms", "etcd", "most overtakers", "etcd"];

/// Measures each layout in one window that lasts as long as all rounds together.
pub async fn measure(bench: &mut ContentionRunner<'_>, server: &EtcdServer) -> Result<(), Error> {
    let second = bench.servers.start_extra_proxy().await?;
    let third = bench.servers.start_extra_proxy().await?;
    let proxies = [bench.servers.proxy(), second.address().clone(), third.address().clone()];
    let time = bench.window * bench.rounds.into();

    let mut rows = Vec::new();
    let mut goals = Vec::new();
    for layout in LAYOUTS {
        let label = Vec::from_iter(layout.iter().map(usize::to_string)).join(", ");
        output::note(&format!("{label} clients per proxy with holds of {HOLD:?}, for {time:?}"));

        let mut clients = Vec::new();
        for (proxy, count) in proxies.iter().zip(layout) {
            let address = std::slice::from_ref(proxy);
            clients.extend(unary::clients::<H2Client>(address, *count, LOCK_OPTIONS).await?);
        }
        let etcd_clients = etcd::clients(server, clients.len()).await?;
        let mut redlockd = LockContenders::new(NAME, clients);
        let mut etcd = LockContenders::new(NAME, etcd_clients);

        // A proxy's first grant also reserves a token block, and its first waiter subscribes.
        bench.run_window(&mut redlockd, WARM_UP).await?;
        bench.run_window(&mut etcd, WARM_UP).await?;
        let mut redlockd = redlockd.holding_for(HOLD);
        let mut etcd = etcd.holding_for(HOLD);

        // The clients mostly sleep, so both targets can run at the same time.
        let (ours, etcds) = tokio::try_join!(redlockd.run(time), etcd.run(time))?;
        bench.report.count_failures(&ours);
        bench.report.count_failures(&etcds);

        goals.extend(figures(&label, &ours, &etcds));
        rows.push(cells(label, &ours, &etcds));
    }
    bench.check_no_leftover_keys().await?;

    let title = format!("Clients that each hold one lock for {HOLD:?}, for {time:?}");
    bench.report.add(ResultTable { title, head: COLUMNS.to_vec(), rows }, goals);
    Ok(())
}

fn longest_wait_ms(stats: &ContentionStats) -> f64 {
    LatencySamples::new(stats.waits_us.clone()).percentile_ms(100)
}

/// Returns the highest number of acquires that started after one acquire, but were granted before it.
fn most_overtakers(acquires: &[TimedAcquire]) -> usize {
    let overtakers = |own: &TimedAcquire| {
        let later = acquires.iter().filter(|other| other.started > own.started);
        later.filter(|other| other.granted < own.granted).count()
    };
    acquires.iter().map(overtakers).max().unwrap_or_default()
}

fn cells(label: String, ours: &ContentionStats, etcds: &ContentionStats) -> Vec<String> {
    let waits = [ours, etcds].map(|stats| number(longest_wait_ms(stats)));
    let overtakers = [ours, etcds].map(|stats| most_overtakers(&stats.acquires).to_string());
    [label].into_iter().chain(waits).chain(overtakers).collect()
}

fn figures(label: &str, ours: &ContentionStats, etcds: &ContentionStats) -> [GoalMetric; 2] {
    [
        GoalMetric {
            description: format!("{label} clients per proxy: most overtakers of one request"),
            goal: GoalThreshold::AtMost(2.0),
            measured: most_overtakers(&ours.acquires) as f64,
        },
        GoalMetric {
            description: format!("{label} clients per proxy: longest wait, redlockd vs. etcd"),
            goal: GoalThreshold::AtMost(1.25),
            measured: longest_wait_ms(ours) / longest_wait_ms(etcds),
        },
    ]
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn an_overtaker_starts_later_and_is_granted_earlier() {
        let origin = Instant::now();
        let most = |spans: [(u32, u32); 3]| {
            most_overtakers(&spans.map(|(started, granted)| TimedAcquire {
                started: origin + started * HOLD,
                granted: origin + granted * HOLD,
            }))
        };

        assert_eq!(most([(0, 5), (1, 6), (2, 7)]), 0);
        assert_eq!(most([(0, 6), (1, 7), (2, 5)]), 1);
        assert_eq!(most([(0, 7), (1, 5), (2, 6)]), 2);
    }
}
