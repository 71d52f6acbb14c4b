//! The `redlockd-bench suite` command, which measures redlockd against the project's performance
//! goals.
//!
//! - [`compare`], [`quorum_counter`] and [`deployment`] make up the default suite.
//! - [`held`], [`leases`], [`sessions`], [`waiters`], [`nodes`] and [`proxies`] make up the `--long`
//!   suite.
//! - [`goals`] defines the goals. [`long_ttl`], [`memory`] and [`session_close`] are shared.

mod compare;
mod deployment;
mod goals;
mod held;
mod leases;
mod long_ttl;
mod memory;
mod nodes;
mod proxies;
mod quorum_counter;
mod session_close;
mod sessions;
mod waiters;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::Error;
use crate::commands::arguments::{MAX_THREADS, parse_window_length};
use crate::commands::completion::{self, EarlyExit, Signals};
use crate::commands::verdict::Requirements;
use crate::driver::lock_names::{DEFAULT_NAME_PREFIX, NameDistribution, run_prefix};
use crate::driver::runner::{BenchRunner, RunSettings};
use crate::servers::ServersArgs;
use crate::servers::etcd::EtcdArgs;
use crate::targets::client::LockOptions;
use crate::targets::{DEFAULT_TTL, direct};
use goals::GoalTable;

/// The number of clients for benchmarks that do not vary the client count.
const CLIENTS: usize = 64;

/// The ratio of the window length to the warm-up time.
const WARM_UP_DIVISOR: u32 = 4;

/// A benchmark of the suite that `--parts` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum SuiteBenchmark {
    /// Compare the throughput and latency of redlockd, rslock and etcd
    Compare,
    /// Compare redlockd with rslock on five nodes with the quorum counter, and count the Redis work
    Quorum,
    /// Compare redlockd with rslock on three nodes that are 0.3 to 2 ms away
    Deployment,
    /// Compare performance with a million held locks and with ten
    Held,
    /// Measure proxy memory with 50,000 session leases, and another client's latency while 100,000
    /// are released
    Leases,
    /// Measure proxy memory with 100,000 sessions, and another client's latency while they close
    Sessions,
    /// Measure Redis commands and proxy memory with 10,000 idle waiters, and their time to a grant
    Waiters,
    /// Measure the proxy's CPU use with 1 to 7 Redis nodes
    Nodes,
    /// Measure the overhead of waiters on other proxies, with three proxies on the same nodes
    Proxies,
}

/// Run the benchmark suite and compare the results with the project's performance goals
///
/// The command starts temporary servers on loopback, by default three nodes and a counter server.
/// The exit code is 1 after a safety violation, or if a request fails. A missed performance goal is
/// reported but does not affect the exit code.
#[derive(Args, Debug)]
pub struct SuiteArgs {
    /// Run the long benchmarks (held, leases, sessions, waiters, nodes, proxies) instead of the
    /// standard ones (compare, quorum, deployment)
    #[arg(long)]
    long: bool,
    /// Run only these benchmarks
    #[arg(long, value_delimiter = ',', value_name = "PARTS", conflicts_with = "long")]
    parts: Vec<SuiteBenchmark>,
    /// Numbers of concurrent clients for the `compare` benchmark
    #[arg(long, value_delimiter = ',', value_name = "COUNTS", default_value = "1,64,256",
          value_parser = value_parser!(u16).range(1..=8192))]
    clients: Vec<u16>,
    /// Duration of each measurement window
    #[arg(long, value_parser = parse_window_length, value_name = "DURATION", default_value = "2s")]
    window: Duration,
    /// Number of measurement windows per target
    #[arg(long, value_parser = value_parser!(u16).range(1..=1000), default_value_t = 5)]
    rounds: u16,
    /// Number of locks to hold in the `held` benchmark
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    held: u64,
    /// Number of session leases in the `leases` benchmark
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 50_000,
        value_parser = value_parser!(u64).range(1..=200_000)
    )]
    session_leases: u64,
    /// Number of sessions in the `sessions` benchmark
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 100_000,
        value_parser = value_parser!(u64).range(1..=200_000)
    )]
    sessions: u64,
    /// Number of waiters in the `waiters` benchmark, each for another held lock
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = waiters::GOAL_WAITERS,
        value_parser = value_parser!(u32).range(2..=100_000)
    )]
    waiters: u32,
    /// Number of load generator threads that run the clients. 1 uses a single-threaded runtime,
    /// which is usually fastest if the servers need the other cores
    #[arg(
        long,
        value_parser = value_parser!(u8).range(1..=i64::from(MAX_THREADS)),
        default_value_t = 1
    )]
    pub threads: u8,
    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    servers: ServersArgs,
}

impl SuiteArgs {
    /// Rejects environment variables that would configure only the `direct` target and distort the
    /// comparison.
    pub fn check(&self) -> Result<(), Error> {
        if self.parts().contains(&SuiteBenchmark::Compare) {
            direct::check_environment()
        } else {
            Ok(())
        }
    }

    /// Checks that the results file is writable before the suite starts.
    pub fn start(&self) -> Result<(), Error> {
        completion::check_output_file(self.json.as_deref())
    }

    fn parts(&self) -> Vec<SuiteBenchmark> {
        use SuiteBenchmark::*;
        match (self.parts.is_empty(), self.long) {
            (false, _) => self.parts.clone(),
            (true, false) => vec![Compare, Quorum, Deployment],
            (true, true) => vec![Held, Leases, Sessions, Waiters, Nodes, Proxies],
        }
    }

    fn settings(&self) -> RunSettings {
        RunSettings {
            names: NameDistribution::Distinct,
            run_prefix: run_prefix(DEFAULT_NAME_PREFIX),
            options: LockOptions { ttl: DEFAULT_TTL, wait: Duration::ZERO },
            hold: Duration::ZERO,
            window: self.window,
            rounds: self.rounds.into(),
            warm_up: self.window / WARM_UP_DIVISOR,
            ramp: Duration::ZERO,
            interval: Duration::from_secs(1).min(self.window / 2),
        }
    }
}

/// A run of the benchmark suite, with the results and goal measurements collected so far.
struct SuiteRunner<'a> {
    args: &'a SuiteArgs,
    bench: BenchRunner,
    goals: GoalTable,
}

/// Runs the selected benchmarks, prints the results and returns the problems found.
///
/// Must be called from the main thread, because it starts server processes.
pub async fn run(args: &SuiteArgs, signals: Signals) -> Result<Vec<String>, EarlyExit> {
    let mut suite = SuiteRunner {
        args,
        bench: BenchRunner::new(args.settings(), args.threads),
        goals: GoalTable::default(),
    };
    let stop = suite.bench.stop.clone();
    let ended =
        completion::run_until_stopped(suite.measure(&args.parts()), signals, &stop, None).await;

    suite.bench.results.aims = suite.goals.into_results();
    let requirements = Requirements { strict: true, ..Requirements::default() };
    completion::finish(suite.bench, ended, args.json.as_deref(), requirements)
}

impl SuiteRunner<'_> {
    async fn measure(&mut self, parts: &[SuiteBenchmark]) -> Result<(), Error> {
        for part in parts {
            match part {
                SuiteBenchmark::Compare => compare::measure(self).await?,
                SuiteBenchmark::Quorum => quorum_counter::measure(self).await?,
                SuiteBenchmark::Deployment => deployment::measure(self).await?,
                SuiteBenchmark::Held => held::measure(self).await?,
                SuiteBenchmark::Leases => leases::measure(self).await?,
                SuiteBenchmark::Sessions => sessions::measure(self).await?,
                SuiteBenchmark::Waiters => waiters::measure(self).await?,
                SuiteBenchmark::Nodes => nodes::measure(self).await?,
                SuiteBenchmark::Proxies => proxies::measure(self).await?,
            }
        }
        Ok(())
    }
}
