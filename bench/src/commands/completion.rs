//! Ends a benchmark run on completion, a signal, a timeout or an error, and reports the results
//! collected up to that point.

use std::fmt;
use std::fs::OpenOptions;
use std::path::Path;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::Error;
use crate::driver::runner::BenchRunner;
use crate::report::text;
use crate::results::{BenchResults, FaultResult};

/// The reason why a benchmark run ended before all measurements were complete.
#[derive(Debug)]
pub enum EarlyExit {
    /// The process received SIGINT or SIGTERM.
    Interrupted,
    /// The run exceeded the given time limit.
    TimedOut(Duration),
    Failed(Error),
}

impl fmt::Display for EarlyExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Interrupted => f.write_str("interrupted before all measurements were complete"),
            Self::TimedOut(at_most) => write!(
                f,
                "the run exceeded the time limit of {} for external servers; raise the limit with \
                 --at-most",
                humantime::format_duration(*at_most)
            ),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl From<Error> for EarlyExit {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Runs `measurement` until it completes, SIGINT or SIGTERM arrives, or `at_most` elapses.
pub async fn run_until_stopped<T>(
    measurement: impl Future<Output = Result<T, Error>>,
    at_most: Option<Duration>,
) -> Result<T, EarlyExit> {
    let time_over = async {
        match at_most {
            Some(at_most) => tokio::time::sleep(at_most).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        result = measurement => Ok(result?),
        () = shutdown_signal() => Err(EarlyExit::Interrupted),
        () = time_over => Err(EarlyExit::TimedOut(at_most.unwrap_or_default())),
    }
}

/// Returns on SIGINT or SIGTERM.
async fn shutdown_signal() {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        // Without handlers, a signal terminates this process and the kernel kills the servers.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Prints the results, writes them to `json` if set, and returns the number of problems found. If
/// the run ended early, returns the reason as an error after reporting partial results.
pub fn finish(
    bench: BenchRunner,
    ended: Result<(), EarlyExit>,
    json: Option<&Path>,
    strict: bool,
) -> Result<u64, EarlyExit> {
    let results = bench.finish(ended.as_ref().err().map(ToString::to_string));
    // Do not overwrite an earlier results file with an empty one.
    if ended.is_ok() || results.has_measurements() {
        print!("{}", text::text(&results));
        if let Some(file) = json {
            write(&results, file)?;
        }
    }
    ended.map(|()| count_problems(&results, strict))
}

/// Checks that the results file is writable, so that a bad path fails before the benchmark runs.
/// Leaves an existing file unchanged.
pub fn check_output_file(json: Option<&Path>) -> Result<(), Error> {
    let Some(file) = json else { return Ok(()) };
    let write_error = |error| format!("cannot write the --json file {}: {error}", file.display());
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder).map_err(write_error)?;
    }
    let is_new = !file.exists();
    OpenOptions::new().append(true).create(true).open(file).map_err(write_error)?;
    if is_new {
        std::fs::remove_file(file).map_err(write_error)?;
    }
    Ok(())
}

/// Writes the results to `file` as JSON.
fn write(results: &BenchResults, file: &Path) -> Result<(), Error> {
    let text = serde_json::to_string_pretty(results)? + "\n";
    Ok(std::fs::write(file, text)
        .map_err(|error| format!("cannot write the results to {}: {error}", file.display()))?)
}

/// Counts safety violations and measurements that completed no cycle. With `strict`, also counts
/// closed-loop errors and errors before a fault.
fn count_problems(results: &BenchResults, strict: bool) -> u64 {
    let idle = results.rows.iter().filter(|row| row.pairs == 0).count()
        + results
            .open_loop
            .iter()
            .filter(|open| open.steps.iter().all(|step| step.latency.count == 0))
            .count()
        + results.faults.iter().filter(|fault| is_idle(fault)).count();
    let rows = results.rows.iter().flat_map(|row| &row.errors);
    let before = results.faults.iter().flat_map(|fault| &fault.before.errors);
    let failed: u64 = if strict { rows.chain(before).map(|error| error.count).sum() } else { 0 };
    results.checks.violation_count() + idle as u64 + failed
}

/// Returns whether a fault test completed no cycle while the nodes were healthy. On a Redis Cluster,
/// later phases count too, because a lock must be held through a failover to be granted twice.
fn is_idle(fault: &FaultResult) -> bool {
    let later = fault.during.pairs + fault.after.as_ref().map_or(0, |after| after.pairs);
    fault.before.pairs == 0 && (later == 0 || !fault.kind.needs_cluster())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::{
        ClosedLoopResult, ErrorCount, FaultPhaseResult, FaultResult, SafetyChecks,
    };

    #[test]
    fn counts_violations_idle_targets_and_strict_mode_errors() {
        let worked = ClosedLoopResult { pairs: 7, ..ClosedLoopResult::default() };
        let failed = ClosedLoopResult {
            errors: vec![ErrorCount { count: 2, ..ErrorCount::default() }],
            ..worked.clone()
        };
        let fault = FaultResult {
            before: FaultPhaseResult { pairs: 1, ..FaultPhaseResult::default() },
            ..FaultResult::default()
        };
        let good = BenchResults {
            rows: vec![worked, failed],
            faults: vec![fault],
            ..BenchResults::default()
        };
        assert_eq!((count_problems(&good, false), count_problems(&good, true)), (0, 2));
        let idle = BenchResults { rows: vec![ClosedLoopResult::default()], ..good.clone() };
        assert_eq!(count_problems(&idle, false), 1);
        let violation = BenchResults {
            checks: SafetyChecks { overlaps: 1, ..SafetyChecks::default() },
            ..good
        };
        assert_eq!(count_problems(&violation, false), 1);
    }

    #[test]
    fn output_file_check_preserves_existing_content() {
        let folder = tempfile::tempdir().unwrap();
        let (old, new) =
            (folder.path().join("old.json"), folder.path().join("new").join("new.json"));
        std::fs::write(&old, "good").unwrap();
        for file in [&old, &new] {
            check_output_file(Some(file)).unwrap();
        }
        assert_eq!(
            (std::fs::read_to_string(&old).unwrap().as_str(), new.exists()),
            ("good", false)
        );
        for file in [folder.path().to_owned(), old.join("below-a-file.json")] {
            assert!(
                check_output_file(Some(&file)).unwrap_err().to_string().contains("--json"),
                "{file:?}"
            );
        }
    }

    #[tokio::test]
    async fn measurement_stops_at_its_time_limit() {
        assert!(matches!(run_until_stopped(async { Ok(7) }, None).await, Ok(7)));
        let endless = std::future::pending::<Result<u64, Error>>();
        let early = run_until_stopped(endless, Some(Duration::from_millis(1))).await.unwrap_err();
        assert!(early.to_string().contains("--at-most"), "{early}");
    }
}
