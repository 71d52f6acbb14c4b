//! Stops a run early without losing the measurements of the current window.

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::Error;

/// A switch that ends the load. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct StopSwitch {
    stopped: CancellationToken,
    windows: TaskTracker,
}

impl StopSwitch {
    /// Stops the load, and waits until no window is running.
    pub async fn stop(&self) {
        self.stopped.cancel();
        self.windows.close();
        self.windows.wait().await;
    }

    /// Returns whether the load was stopped.
    pub fn is_stopped(&self) -> bool {
        self.stopped.is_cancelled()
    }

    /// Fails if the load was stopped.
    pub fn check(&self) -> Result<(), Error> {
        if self.is_stopped() { Err("the run was stopped".into()) } else { Ok(()) }
    }

    /// Counts a window as running until the result is dropped.
    pub fn track_window(&self) -> TaskTrackerToken {
        self.windows.token()
    }

    /// Runs `work`. Returns `None` if the load is stopped first.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.stopped.run_until_cancelled(work).await
    }

    /// Sleeps until `time`, or until the load is stopped.
    pub async fn sleep_until(&self, time: Instant) {
        if time > Instant::now() {
            self.run(tokio::time::sleep_until(time)).await;
        }
    }
}
