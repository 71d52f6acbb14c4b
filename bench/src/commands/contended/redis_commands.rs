//! Measures the Redis commands per grant, which should not grow with the length of the wait queue.

use std::sync::Arc;
use std::time::Duration;

use super::ContentionRunner;
use super::report::{GoalMetric, GoalThreshold, ResultTable, number};
use crate::driver::checker::SafetyChecker;
use crate::driver::contenders::{LOCK_OPTIONS, LockContenders};
use crate::rpc_client::H2Client;
use crate::servers::redis_admin::RedisAdminClient;
use crate::stats::median;
use crate::targets::unary;
use crate::{Error, output};

/// The two wait queue lengths to compare.
const WAITERS: [usize; 2] = [10, 1000];

/// The time allowed for all clients to join the wait queue before counting starts.
const QUEUE_FILL_TIME: Duration = Duration::from_millis(500);

/// How long the clients keep running after counting ends.
const TRAILING_LOAD_TIME: Duration = Duration::from_millis(100);

const COLUMNS: [&str; 4] = ["waiters", "grants/s", "Redis commands/s", "commands per grant"];

/// The number of grants and Redis commands in one measurement window.
#[derive(Clone, Copy, Debug)]
struct CommandCount {
    grants: f64,
    commands: f64,
}

impl CommandCount {
    fn commands_per_grant(self) -> f64 {
        self.commands / self.grants
    }
}

/// Measures the short and the long wait queue in alternating windows and reports the results.
pub async fn measure(bench: &mut ContentionRunner<'_>) -> Result<(), Error> {
    let mut links = bench.servers.connect_to_nodes().await?;
    let proxies = bench.servers.proxies();
    let mut queues = Vec::new();
    for waiters in WAITERS {
        let clients = unary::clients::<H2Client>(&proxies, waiters, LOCK_OPTIONS).await?;
        queues.push((
            LockContenders::new(&format!("contended/commands/{waiters}"), clients),
            Vec::new(),
        ));
    }

    for round in 1..=bench.rounds {
        for (queue, counts) in &mut queues {
            let window = bench.window;
            let checker = queue.checker();
            let (stats, count) = tokio::join!(
                bench.run_window(queue, QUEUE_FILL_TIME + window + TRAILING_LOAD_TIME),
                count(&mut links, checker, window)
            );
            stats?;
            counts.push(count?);
        }

        let last = queues.iter().zip(WAITERS).map(|((_, counts), waiters)| {
            let commands =
                counts.last().copied().map_or(f64::NAN, CommandCount::commands_per_grant);
            format!("{waiters} waiters: {}", number(commands))
        });
        output::note(&format!(
            "round {round} of {}: Redis commands per grant: {}",
            bench.rounds,
            last.collect::<Vec<_>>().join(", ")
        ));
    }
    bench.check_no_leftover_keys().await?;

    let counts = queues.into_iter().map(|(_, counts)| counts).collect::<Vec<_>>();
    let rows = counts
        .iter()
        .zip(WAITERS)
        .map(|(counts, waiters)| cells(waiters, counts, bench.window))
        .collect();
    let title = format!(
        "Redis commands executed on the {} nodes, including commands inside Lua scripts",
        links.len()
    );
    bench.report.add(ResultTable { title, head: COLUMNS.to_vec(), rows }, [figure(&counts)]);
    Ok(())
}

/// Counts grants and Redis commands during one window while the clients are running.
async fn count(
    links: &mut [RedisAdminClient],
    checker: Arc<SafetyChecker>,
    window: Duration,
) -> Result<CommandCount, Error> {
    tokio::time::sleep(QUEUE_FILL_TIME).await;
    let grants = checker.grants();
    let commands = commands(links).await?;

    tokio::time::sleep(window).await;
    Ok(CommandCount {
        grants: (checker.grants() - grants) as f64,
        commands: (self::commands(links).await? - commands) as f64,
    })
}

/// Returns the total number of commands that the nodes have executed since they started.
async fn commands(links: &mut [RedisAdminClient]) -> Result<u64, Error> {
    let mut sum = 0;
    for link in links {
        sum += link.counters().await?.commands;
    }
    Ok(sum)
}

fn commands_per_grant(counts: &[CommandCount]) -> f64 {
    median(counts.iter().map(|count| count.commands_per_grant()))
}

fn cells(waiters: usize, counts: &[CommandCount], window: Duration) -> Vec<String> {
    let grants = median(counts.iter().map(|count| count.grants));
    let commands = median(counts.iter().map(|count| count.commands));
    vec![
        waiters.to_string(),
        format!("{:.0}", grants / window.as_secs_f64()),
        format!("{:.0}", commands / window.as_secs_f64()),
        number(commands_per_grant(counts)),
    ]
}

fn figure(counts: &[Vec<CommandCount>]) -> GoalMetric {
    let [short, long] = WAITERS;
    let [few, many] =
        [0, 1].map(|queue| counts.get(queue).map_or(f64::NAN, |counts| commands_per_grant(counts)));
    let what = format!("Redis commands per grant, {long} waiters vs. {short} waiters");
    GoalMetric { description: what, goal: GoalThreshold::AtMost(1.3), measured: many / few }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_compares_long_and_short_queues() {
        let count = |commands| CommandCount { grants: 100.0, commands };
        let counts = [vec![count(1000.0), count(2000.0), count(9000.0)], vec![count(3000.0)]];
        assert_eq!(figure(&counts).measured, 1.5);
        assert_eq!(cells(10, &counts[0], Duration::from_secs(2)), ["10", "50", "1000", "20.0"]);
    }
}
