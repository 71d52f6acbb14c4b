//! The fault table: one job for each combination of step, fault, proxies, work and lock.
//!
//! The cases run concurrently on shared servers. Each has its own lock, client and relays.
//! By default, a sample runs, which `CASES_SEED=n` varies. `CASES=all` selects the whole table, and
//! `CASES=Work/Outage,Leader` selects the cases that match one of these patterns.

mod case;
mod expected;
mod job;
mod network;
mod rate_limiter;
mod relay;
mod rust_driver;
mod scenario;
mod servers;
mod stalls;

use std::process::Command;
use std::time::{Duration, Instant};

use futures::StreamExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::sync::Mutex;

use self::case::{Case, Fault, Lock};
use self::servers::SharedServers;
use self::stalls::StallDetector;
use crate::driver::ConformanceDriver;
use crate::languages::{self, Driver};

/// The range of the pause before each case. It follows the proxies' latency, so that the table does
/// not overload a slow machine.
const START_INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

const MAX_CONCURRENT_CASES: usize = 120;

/// The most attempts of a case. A failed case is repeated only if the machine stalled during it.
const MAX_ATTEMPTS: u64 = 4;

/// The result of a check. `Err` describes the difference from the rules.
type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

fn ensure(condition: bool, otherwise: &str) -> Checked {
    if condition { Ok(()) } else { Err(otherwise.into()) }
}

fn selected_cases(has_leaders: bool) -> Vec<Case> {
    let mut cases = Case::all();
    cases.retain(|case| has_leaders || case.lock != Lock::Leader);
    match std::env::var("CASES").as_deref() {
        Ok("all") => {}
        Ok(patterns) => cases.retain(|case| patterns.split(',').any(|one| case.matches(one))),
        Err(_) => {
            let seed = std::env::var("CASES_SEED").map_or(1, |seed| seed.parse().unwrap());
            cases = Case::sample(&cases, seed);
        }
    }
    assert!(!cases.is_empty(), "CASES matches no case; use values such as Work/Outage");

    // Spread the outages, which take the most time and retries. In a sample, start them first.
    cases.shuffle(&mut StdRng::seed_from_u64(0));
    if cases.len() <= MAX_CONCURRENT_CASES {
        cases.sort_by_key(|case| case.fault != Fault::Outage);
    }
    cases
}

struct Table {
    servers: SharedServers,
    /// The client's job driver, or `None` for `redlockd run`.
    driver: Option<ConformanceDriver>,
    stalls: StallDetector,
    /// The lock that lets one case start at a time.
    turns: Mutex<()>,
}

impl Table {
    /// Runs the cases, and returns a line for each failure.
    async fn run(&self, cases: &[Case]) -> Vec<String> {
        let results = futures::stream::iter((1..).zip(cases))
            .map(|(number, case)| self.run_case(number, *case));
        results
            .buffer_unordered(MAX_CONCURRENT_CASES)
            .filter_map(std::future::ready)
            .collect()
            .await
    }

    async fn run_case(&self, number: u64, case: Case) -> Option<String> {
        let mut ids = (number * MAX_ATTEMPTS..(number + 1) * MAX_ATTEMPTS).peekable();
        loop {
            let turn = self.turns.lock().await;
            tokio::time::sleep(self.stalls.latency().clamp(START_INTERVAL.0, START_INTERVAL.1))
                .await;

            let id = ids.next().unwrap();
            let started = Instant::now();
            let error =
                scenario::run(case, id, &self.servers, self.driver.as_ref(), turn).await.err()?;
            if ids.peek().is_none() || !self.stalls.has_stalled_since(started) {
                return Some(format!("{case}: {error}"));
            }
            println!("repeating after a stall of the machine: {case}: {error}");
        }
    }
}

async fn check(program: Option<Command>) {
    let cases = selected_cases(program.is_some());
    let servers = SharedServers::start().await;
    let driver = program.map(|program| ConformanceDriver::start(program, &[]));
    let table =
        Table { servers, driver, stalls: StallDetector::default(), turns: Mutex::default() };

    let mut failures = tokio::select! {
        failures = table.run(&cases) => failures,
        never = table.stalls.run(&table.servers) => match never {},
    };

    failures.sort();
    println!("{} of {} cases pass", cases.len() - failures.len(), cases.len());
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

macro_rules! libraries {
    ($($test:ident: $language:ident $($argument:literal)?,)*) => {
        $(#[tokio::test]
        async fn $test() {
            if let Some(mut program) = languages::$language(Driver::Jobs).await {
                program.command.args::<_, &str>([$($argument)?]);
                check(Some(program.command)).await;
            }
        })*
    };
}

libraries! {
    rust: rust,
    python_sync: python "sync",
    python_asyncio: python "asyncio",
    node: node,
    go: go,
    java: java,
}

#[tokio::test]
async fn redlockd_run() {
    check(None).await;
}
