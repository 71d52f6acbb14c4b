//! Reports benchmark progress on standard error: a progress bar on a terminal, and periodic status
//! lines otherwise.

use std::io::IsTerminal;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use crate::output;
use crate::report::labels::number;
use crate::results::TimelineSample;
use crate::servers::{BenchServers, proxy};

/// The interval between status lines during a long step if standard error is not a terminal.
const STATUS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout for fetching the node status from the proxy for the progress bar.
const NODE_STATUS_TIMEOUT: Duration = Duration::from_millis(200);

/// A reporter that shows the current benchmark step and its live throughput and latency.
pub struct ProgressReporter {
    /// The progress bar, or `None` if standard error is not a terminal.
    bar: Option<ProgressBar>,
    step: Mutex<ProgressStep>,
}

struct ProgressStep {
    description: String,
    last_logged: Instant,
}

impl ProgressReporter {
    /// Creates a reporter that writes to standard error.
    pub fn new() -> Self {
        let bar = if std::io::stderr().is_terminal() { Some(new_bar()) } else { None };

        Self {
            bar,
            step: Mutex::new(ProgressStep {
                description: String::new(),
                last_logged: Instant::now(),
            }),
        }
    }

    /// Starts a new step with the given description and resets the progress bar.
    pub fn step(&self, description: impl Into<String>) {
        let mut step = self.step.lock().unwrap_or_else(PoisonError::into_inner);
        *step = ProgressStep { description: description.into(), last_logged: Instant::now() };
        if let Some(bar) = &self.bar {
            bar.set_position(0);
            bar.set_message(step.description.clone());
        }
    }

    /// Prints a line that the progress bar does not overwrite.
    pub fn line(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| output::note(text)),
            None => output::note(text),
        }
    }

    /// Updates the progress display with the latest sample and the error count.
    pub async fn tick(
        &self,
        servers: &BenchServers,
        elapsed: Duration,
        total: Duration,
        sample: &TimelineSample,
        errors: u64,
    ) {
        let Some(bar) = &self.bar else {
            return self.log_status(sample, errors);
        };

        let nodes = tokio::time::timeout(NODE_STATUS_TIMEOUT, proxy::nodes_up(&servers.proxy()))
            .await
            .ok()
            .flatten();
        let nodes =
            nodes.map_or_else(|| "servers ?".to_owned(), |(up, all)| format!("servers {up}/{all}"));
        let description =
            self.step.lock().unwrap_or_else(PoisonError::into_inner).description.clone();

        bar.set_length(total.as_millis() as u64);
        bar.set_position(elapsed.min(total).as_millis() as u64);
        // Put the live values first, because a narrow terminal truncates the line.
        bar.set_message(format!("{}, {nodes}: {description}", format_sample(sample, errors)));
    }

    fn log_status(&self, sample: &TimelineSample, errors: u64) {
        let mut step = self.step.lock().unwrap_or_else(PoisonError::into_inner);
        if step.last_logged.elapsed() >= STATUS_LOG_INTERVAL {
            step.last_logged = Instant::now();
            output::note(&format!("{}: {}", step.description, format_sample(sample, errors)));
        }
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn new_bar() -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(1), ProgressDrawTarget::stderr());
    // Parsing fails only if the constant template is invalid.
    let style = ProgressStyle::with_template("{bar:8} {wide_msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    bar.with_style(style)
}

fn format_sample(sample: &TimelineSample, errors: u64) -> String {
    let [p50, p99] =
        [sample.p50_ms, sample.p99_ms].map(|ms| ms.map_or_else(|| "-".to_owned(), number));
    format!("{:.0}/s, p50 {p50} p99 {p99} ms, {errors} errors", sample.pairs_per_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_formatted_compactly() {
        let sample = TimelineSample {
            pairs_per_s: 1234.5,
            p50_ms: Some(1.234),
            ..TimelineSample::default()
        };
        assert_eq!(format_sample(&sample, 2), "1234/s, p50 1.23 p99 - ms, 2 errors");
    }
}
