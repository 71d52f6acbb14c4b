//! Ends a benchmark run on completion, a signal, a timeout or an error, and reports the results
//! collected up to that point.

use std::fmt;
use std::fs::OpenOptions;
use std::path::Path;
use std::time::Duration;

use futures::future::select_all;
use nix::sys::signal::Signal::SIGHUP;
use redlockd_cli::platform::is_ignored;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::verdict::Requirements;
use crate::driver::runner::BenchRunner;
use crate::driver::stop::StopSwitch;
use crate::report::text;
use crate::results::BenchResults;
use crate::{Error, output};

/// The reason why a benchmark run ended before all measurements were complete.
#[derive(Debug)]
pub enum EarlyExit {
    /// The process received SIGINT, SIGTERM or SIGHUP.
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
                "the run reached its time limit of {}; raise the limit with --at-most",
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

/// The handlers for SIGINT, SIGTERM and SIGHUP. They keep a signal that arrives before the
/// measurement.
pub struct Signals(Vec<Signal>);

impl Signals {
    /// Installs the handlers. Must be called inside a runtime.
    pub fn install() -> std::io::Result<Self> {
        let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
        // A run under `nohup` must outlast its terminal.
        if !is_ignored(SIGHUP) {
            kinds.push(SignalKind::hangup());
        }
        kinds.into_iter().map(signal).collect::<Result<_, _>>().map(Self)
    }

    async fn receive(&mut self) {
        select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

/// Runs `measurement` until it completes, a signal arrives, or `at_most` elapses. A window that
/// uses `stop` then ends early, and the measurement can record it.
pub async fn run_until_stopped<T>(
    measurement: impl Future<Output = Result<T, Error>>,
    mut signals: Signals,
    stop: &StopSwitch,
    at_most: Option<Duration>,
) -> Result<T, EarlyExit> {
    let mut measurement = std::pin::pin!(measurement);
    let limit = at_most.unwrap_or_default();
    let reason = tokio::select! {
        result = &mut measurement => return Ok(result?),
        () = signals.receive() => EarlyExit::Interrupted,
        () = tokio::time::sleep(limit), if at_most.is_some() => EarlyExit::TimedOut(limit),
    };

    tokio::select! {
        biased;
        () = stop.stop() => {}
        _ = measurement => {}
    }
    Err(reason)
}

/// Prints the results, writes them to `json` if set, and returns the unmet requirements. If the run
/// ended early, returns the reason as an error after reporting partial results.
pub fn finish(
    bench: BenchRunner,
    ended: Result<(), EarlyExit>,
    json: Option<&Path>,
    requirements: Requirements,
) -> Result<Vec<String>, EarlyExit> {
    let mut results = bench.finish(ended.as_ref().err().map(ToString::to_string));
    if ended.is_ok() {
        results.problems = requirements.problems(&results);
    }

    // Do not overwrite an earlier results file with an empty one.
    if ended.is_ok() || results.has_measurements() || results.checks.violation_count() > 0 {
        let printed = output::report(&text::text(&results));
        if let Some(file) = json {
            write(&results, file)?;
        }
        // After a hangup, the terminal is gone. The exit code must still show the signal.
        if !matches!(ended, Err(EarlyExit::Interrupted)) {
            printed?;
        }
    }
    ended.map(|()| results.problems)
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
