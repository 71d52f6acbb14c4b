//! Measures fairness when clients of several proxies compete for one lock. Each proxy should get a
//! similar share of the grants, and no client should wait much longer than the others.

use super::ContentionRunner;
use super::report::{GoalMetric, GoalThreshold, ResultTable, number};
use crate::driver::contenders::{ContentionStats, LOCK_OPTIONS, LockContenders};
use crate::rpc_client::H2Client;
use crate::stats::{LatencySamples, max_min_ratio};
use crate::targets::unary;
use crate::{Error, output};

const PROXIES: usize = 3;

/// The number of waiting clients per proxy.
const WAITERS: usize = 32;

const COLUMNS: [&str; 6] =
    ["grants/s", "grants per proxy", "wait p50 ms", "p99 ms", "max ms", "mean ms"];

/// Measures fairness in one window that lasts as long as all rounds together, so that imbalances
/// have time to develop.
pub async fn measure(bench: &mut ContentionRunner<'_>) -> Result<(), Error> {
    let mut others = Vec::new();
    let mut clients =
        unary::clients::<H2Client>(&[bench.servers.proxy()], WAITERS, LOCK_OPTIONS).await?;
    for _ in 1..PROXIES {
        let proxy = bench.servers.start_extra_proxy().await?;
        let address = std::slice::from_ref(proxy.address());
        clients.extend(unary::clients::<H2Client>(address, WAITERS, LOCK_OPTIONS).await?);
        others.push(proxy);
    }

    let time = bench.window * bench.rounds.into();
    output::note(&format!("{PROXIES} proxies with {WAITERS} waiters each, for {time:?}"));
    let stats =
        bench.run_window(&mut LockContenders::new("contended/proxies", clients), time).await?;
    bench.check_no_leftover_keys().await?;

    let title = format!(
        "{PROXIES} proxies with {WAITERS} waiters each, competing for one lock that is released \
         immediately, for {time:?}"
    );
    bench.report.add(
        ResultTable { title, head: COLUMNS.to_vec(), rows: vec![cells(&stats)] },
        figures(&stats),
    );
    Ok(())
}

/// Returns the number of grants per proxy. The clients of each proxy are adjacent in the list.
fn grants(stats: &ContentionStats) -> Vec<u64> {
    stats.grants.chunks(WAITERS).map(|clients| clients.iter().sum()).collect()
}

fn cells(stats: &ContentionStats) -> Vec<String> {
    let shares = grants(stats).iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    let waits = LatencySamples::new(stats.waits_us.clone());
    let [p50, p99, max] = [50, 99, 100].map(|percent| number(waits.percentile_ms(percent)));
    vec![format!("{:.0}", stats.grants_per_s()), shares, p50, p99, max, number(waits.mean_ms())]
}

fn figures(stats: &ContentionStats) -> [GoalMetric; 2] {
    let waits = LatencySamples::new(stats.waits_us.clone());
    let longest = waits.percentile_ms(100) / waits.mean_ms();

    [
        GoalMetric {
            description: format!("{PROXIES} proxies: grants per proxy, maximum vs. minimum"),
            goal: GoalThreshold::AtMost(1.5),
            measured: max_min_ratio(&grants(stats)),
        },
        GoalMetric {
            description: format!("{PROXIES} proxies: client wait time, maximum vs. mean"),
            goal: GoalThreshold::AtMost(5.0),
            measured: longest,
        },
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn shares_are_per_proxy_and_waits_are_per_client() {
        let of = |grants| vec![grants; WAITERS];
        let grants = [of(1), of(3), of(2)].concat();
        let waits_us = vec![1000, 2000, 9000];
        let stats = ContentionStats {
            duration: Duration::from_secs(2),
            grants,
            waits_us,
            ..ContentionStats::default()
        };
        let [shares, waits] = figures(&stats);
        assert_eq!((shares.measured, waits.measured), (3.0, 2.25));
        assert_eq!(cells(&stats), ["96", "32, 96, 64", "2.00", "9.00", "9.00", "4.00"]);
    }
}
