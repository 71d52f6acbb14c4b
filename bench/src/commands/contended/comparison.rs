//! Compares redlockd, etcd and rslock on one contended lock. Their measurement windows alternate,
//! so that machine noise affects all three equally.

use super::ContentionRunner;
use super::report::{GoalMetric, GoalThreshold, ResultTable, number};
use crate::driver::contenders::{ContentionStats, LOCK_OPTIONS, LockContenders};
use crate::rpc_client::H2Client;
use crate::servers::etcd::EtcdServer;
use crate::stats::{LatencySamples, max_min_ratio, median, min_max, ratio};
use crate::targets::client::LockClient;
use crate::targets::{etcd, rslock, unary};
use crate::{Error, output};

/// The number of competing clients per target.
const WAITERS: usize = 64;

/// The ratio of the window length to the warm-up time.
const WARM_UP_DIVISOR: u32 = 4;

const NAME: &str = "contended/targets";

const COLUMNS: [&str; 7] = [
    "target",
    "grants/s",
    "min..max",
    "wait p50 ms",
    "p99 ms",
    "max ms",
    "grants per client, max / min",
];

/// The measurement windows of one lock implementation.
struct TargetWindows {
    name: &'static str,
    rounds: Vec<ContentionStats>,
}

/// Measures redlockd, etcd and rslock in alternating windows and reports the results.
pub async fn measure(bench: &mut ContentionRunner<'_>, server: &EtcdServer) -> Result<(), Error> {
    let mut redlockd = LockContenders::new(
        NAME,
        unary::clients::<H2Client>(&[bench.servers.proxy()], WAITERS, LOCK_OPTIONS).await?,
    );
    let mut etcd = LockContenders::new(NAME, etcd::clients(server, WAITERS).await?);
    let mut rslock = LockContenders::new(
        NAME,
        rslock::clients(&bench.servers.urls(), WAITERS, LOCK_OPTIONS, true)?,
    );

    let mut targets =
        ["redlockd", "etcd", "rslock"].map(|name| TargetWindows { name, rounds: vec![] });
    for round in 0..=bench.rounds {
        let [ours, etcds, rslocks] = &mut targets;
        ours.window(bench, &mut redlockd, round).await?;
        etcds.window(bench, &mut etcd, round).await?;
        rslocks.window(bench, &mut rslock, round).await?;

        if round > 0 {
            let rates: Vec<String> = targets.iter().map(TargetWindows::last_rate_label).collect();
            output::note(&format!(
                "{WAITERS} waiters, round {round} of {}: grants/s: {}",
                bench.rounds,
                rates.join(", ")
            ));
        }
    }
    bench.check_no_leftover_keys().await?;

    let title = format!(
        "{WAITERS} waiters competing for one lock that is released immediately; {} windows of {:?}",
        bench.rounds, bench.window
    );
    let rows = targets.iter().map(TargetWindows::cells).collect();
    bench.report.add(ResultTable { title, head: COLUMNS.to_vec(), rows }, figures(&targets));
    Ok(())
}

fn figures([redlockd, etcd, rslock]: &[TargetWindows; 3]) -> [GoalMetric; 3] {
    let rates = ratio(&redlockd.rounds, &etcd.rounds, ContentionStats::grants_per_s);
    let p99 = redlockd.waits().percentile_ms(99) / rslock.waits().percentile_ms(99);
    [
        GoalMetric {
            description: format!("{WAITERS} waiters: grants per second, redlockd vs. etcd"),
            goal: GoalThreshold::AtLeast(3.0),
            measured: rates,
        },
        GoalMetric {
            description: format!("{WAITERS} waiters: p99 wait time, redlockd vs. rslock"),
            goal: GoalThreshold::AtMost(0.1),
            measured: p99,
        },
        GoalMetric {
            description: format!(
                "{WAITERS} waiters: grants per redlockd client, maximum vs. minimum"
            ),
            goal: GoalThreshold::AtMost(1.1),
            measured: max_min_ratio(&redlockd.grants()),
        },
    ]
}

impl TargetWindows {
    /// Runs one measurement window. Round 0 is the warm-up, whose measurements are discarded.
    async fn window<C: LockClient>(
        &mut self,
        bench: &mut ContentionRunner<'_>,
        contenders: &mut LockContenders<C>,
        round: u16,
    ) -> Result<(), Error> {
        if round == 0 {
            return bench.run_window(contenders, bench.window / WARM_UP_DIVISOR).await.map(drop);
        }
        self.rounds.push(bench.run_window(contenders, bench.window).await?);
        Ok(())
    }

    fn last_rate_label(&self) -> String {
        format!(
            "{} {:.0}",
            self.name,
            self.rounds.last().map_or(f64::NAN, ContentionStats::grants_per_s)
        )
    }

    /// Returns the wait times from all windows.
    fn waits(&self) -> LatencySamples {
        LatencySamples::new(self.rounds.iter().flat_map(|stats| &stats.waits_us).copied().collect())
    }

    /// Returns each client's grant count, summed over all windows.
    fn grants(&self) -> Vec<u64> {
        (0..WAITERS)
            .map(|client| self.rounds.iter().filter_map(|stats| stats.grants.get(client)).sum())
            .collect()
    }

    fn cells(&self) -> Vec<String> {
        let rates = || self.rounds.iter().map(ContentionStats::grants_per_s);
        let (least, most) = min_max(rates());
        let waits = self.waits();
        let [p50, p99, max] = [50, 99, 100].map(|percent| number(waits.percentile_ms(percent)));
        let name = self.name.to_owned();
        let range = format!("{least:.0}..{most:.0}");

        vec![
            name,
            format!("{:.0}", median(rates())),
            range,
            p50,
            p99,
            max,
            number(max_min_ratio(&self.grants())),
        ]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn target(name: &'static str, grants: [u64; 2], wait_us: u32) -> TargetWindows {
        let stats = |grants| ContentionStats {
            duration: Duration::from_secs(1),
            grants: vec![grants; WAITERS],
            waits_us: vec![wait_us; 100],
            ..ContentionStats::default()
        };
        TargetWindows { name, rounds: grants.map(stats).into() }
    }

    #[test]
    fn ratios_use_adjacent_windows_and_all_waits() {
        // Machine noise slows both redlockd and etcd in the second window.
        let mut redlockd = target("redlockd", [40, 4], 1000);
        redlockd.rounds[0].grants[3] = 51;
        let figures =
            figures(&[redlockd, target("etcd", [10, 1], 7000), target("rslock", [50, 50], 20_000)]);
        let measured: Vec<String> = figures.iter().map(|figure| number(figure.measured)).collect();
        assert_eq!(measured, ["4.01", "0.050", "1.25"]);
    }

    #[test]
    fn row_shows_median_rate_and_percentiles_of_all_waits() {
        let cells = target("etcd", [10, 20], 1500).cells();
        assert_eq!(cells, ["etcd", "960", "640..1280", "1.50", "1.50", "1.50", "1.00"]);
    }
}
