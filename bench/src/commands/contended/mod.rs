//! The `redlockd-bench contended` command, which measures many clients competing for one lock.
//!
//! - [`comparison`] compares redlockd, etcd and rslock.
//! - [`redis_commands`] counts the Redis commands per grant for short and long wait queues.
//! - [`proxy_fairness`] measures fairness between proxies.
//! - [`arrival_order`] compares the order of grants to slow jobs with etcd's.
//! - [`holder_crash`] and [`release_notification`] measure the delay until the next grant after an
//!   expiry or a release.
//! - [`lock_types`] measures shared locks, multi-name leases and semaphores.
//! - [`report`] formats the results.

mod arrival_order;
mod comparison;
mod holder_crash;
mod lock_types;
mod proxy_fairness;
mod redis_commands;
mod release_notification;
mod report;

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::commands::arguments::{MAX_THREADS, parse_window_length};
use crate::driver::contenders::{ContentionStats, LockContenders};
use crate::report::labels::counted;
use crate::report::summary::build_warning;
use crate::servers::etcd::{EtcdArgs, EtcdServer};
use crate::servers::{BenchServers, ServersArgs};
use crate::targets::client::LockClient;
use crate::{Error, output};
use report::ContentionReport;

/// A contention benchmark that `--parts` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ContentionTest {
    /// Compare redlockd, etcd and rslock with 64 clients waiting for one lock
    Targets,
    /// Count the Redis commands per grant with 10 and with 1,000 waiting clients
    Commands,
    /// Measure fairness between three proxies with 32 waiting clients each
    Proxies,
    /// Compare the order of grants and the longest wait with etcd's, for holds of 250 ms
    Order,
    /// Measure the delay until the next grant after a crashed holder's lease expires
    Holder,
    /// Measure the delay until the next grant after a release on another proxy, with and without
    /// pub/sub notifications
    Told,
    /// Measure wait times for shared locks and multi-name leases, and the Redis cost of a semaphore
    Kinds,
}

/// Measure many clients competing for one lock, and compare redlockd with etcd and the rslock
/// library
///
/// The command starts temporary servers on loopback: five lock nodes, a token counter, up to three
/// proxies and one etcd. Every client waits for the same lock, releases it and waits again.
///
/// The exit code is 1 if two clients hold the lock at once, a fencing token does not increase, or a
/// request fails. Performance does not affect the exit code.
#[derive(Args, Debug)]
pub struct ContendedArgs {
    /// Run only these benchmarks
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "targets,commands,proxies,order,holder,told,kinds",
        value_name = "PARTS"
    )]
    parts: Vec<ContentionTest>,
    /// Duration of each measurement window [default: 3s; with --quick: 500ms]
    #[arg(long, value_parser = parse_window_length)]
    window: Option<Duration>,
    /// Number of measurement windows for each configuration
    #[arg(long, value_parser = value_parser!(u16).range(1..=1000), default_value_t = 5)]
    rounds: u16,
    /// Number of trials for each scenario of the `holder` and `told` benchmarks [default: 20; with
    /// --quick: 5]
    #[arg(long, value_parser = value_parser!(u16).range(1..=10_000), value_name = "COUNT")]
    trials: Option<u16>,
    /// Number of load generator threads that run the clients; 1 uses a single-threaded runtime
    #[arg(
        long,
        value_parser = value_parser!(u8).range(1..=i64::from(MAX_THREADS)),
        default_value_t = 1
    )]
    pub threads: u8,
    /// Finish in about a minute, with less accurate results
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    pub servers: ServersArgs,
}

impl ContendedArgs {
    fn window(&self) -> Duration {
        self.window.unwrap_or(Duration::from_millis(if self.quick { 500 } else { 3000 }))
    }

    fn trials(&self) -> u16 {
        self.trials.unwrap_or(if self.quick { 5 } else { 20 })
    }
}

/// Runs the selected benchmarks, prints the report and returns the problems found.
///
/// Must be called from the main thread, because it starts server processes.
pub async fn run(args: &ContendedArgs, servers: &BenchServers) -> Result<Vec<String>, Error> {
    servers.wait_until_ready().await?;
    let warning = build_warning(!cfg!(debug_assertions), servers.has_unoptimized_proxy().await);
    let mut bench = ContentionRunner {
        servers,
        window: args.window(),
        rounds: args.rounds,
        report: ContentionReport::default(),
    };

    if args.parts.contains(&ContentionTest::Targets) {
        let etcd = EtcdServer::start(&args.etcd).await?;
        comparison::measure(&mut bench, &etcd).await?;
    }
    if args.parts.contains(&ContentionTest::Commands) {
        redis_commands::measure(&mut bench).await?;
    }
    if args.parts.contains(&ContentionTest::Proxies) {
        proxy_fairness::measure(&mut bench).await?;
    }
    if args.parts.contains(&ContentionTest::Order) {
        let etcd = EtcdServer::start(&args.etcd).await?;
        arrival_order::measure(&mut bench, &etcd).await?;
    }
    if args.parts.contains(&ContentionTest::Holder) {
        holder_crash::measure(&mut bench, args.trials()).await?;
    }
    if args.parts.contains(&ContentionTest::Told) {
        release_notification::measure(&mut bench, args.trials()).await?;
    }
    if args.parts.contains(&ContentionTest::Kinds) {
        lock_types::measure(&mut bench).await?;
    }

    output::report(&(warning.map_or(String::new(), |text| text + "\n") + &bench.report.text()))?;
    Ok(match bench.report.failures {
        0 => vec![],
        failures => vec![format!("the run had {}", counted(failures, "failure"))],
    })
}

/// The servers, timing settings and report that all contention benchmarks share.
struct ContentionRunner<'a> {
    servers: &'a BenchServers,
    window: Duration,
    rounds: u16,
    report: ContentionReport,
}

impl ContentionRunner<'_> {
    /// Runs the competing clients for one window and adds their failures to the report.
    async fn run_window<C: LockClient>(
        &mut self,
        contenders: &mut LockContenders<C>,
        time: Duration,
    ) -> Result<ContentionStats, Error> {
        let stats = contenders.run(time).await?;
        self.report.count_failures(&stats);
        Ok(stats)
    }

    /// Reports a failure if any lock key remains on the nodes. All locks must have been released.
    async fn check_no_leftover_keys(&mut self) -> Result<(), Error> {
        let left = self.servers.count_leftover_keys("").await?.keys;
        if left > 0 {
            self.report.record_failure(format!(
                "{left} lock keys remained on the Redis nodes after all locks were released"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: ContendedArgs,
    }

    fn parse(args: &[&str]) -> Result<ContendedArgs, clap::Error> {
        Cli::try_parse_from([&["contended"], args].concat()).map(|cli| cli.args)
    }

    #[test]
    fn explicit_flags_override_quick_defaults() {
        let full = parse(&[]).unwrap();
        assert_eq!(
            (full.window(), full.rounds, full.trials(), full.parts.len()),
            (Duration::from_secs(3), 5, 20, 7)
        );
        let quick = parse(&["--quick"]).unwrap();
        assert_eq!(
            (quick.window(), quick.rounds, quick.trials()),
            (Duration::from_millis(500), 5, 5)
        );
        let chosen =
            parse(&["--quick", "--window", "1s", "--trials", "7", "--parts", "holder,targets"])
                .unwrap();
        assert_eq!((chosen.window(), chosen.trials()), (Duration::from_secs(1), 7));
        assert_eq!(chosen.parts, [ContentionTest::Holder, ContentionTest::Targets]);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for args in [
            ["--rounds", "0"],
            ["--trials", "0"],
            ["--window", "1ms"],
            ["--threads", "0"],
            ["--parts", "all"],
        ] {
            assert!(parse(&args).is_err(), "{args:?}");
        }
    }
}
