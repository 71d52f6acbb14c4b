//! Polls conditions with a timeout.

use std::time::{Duration, Instant};

/// Default timeout for waits in tests. It is generous so that a slow machine does not cause
/// failures.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls `condition` until it returns `Some`. Panics after `TEST_TIMEOUT`, naming `what`.
pub async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    condition: impl FnMut() -> F,
) -> T {
    until_within(TEST_TIMEOUT, what, condition).await
}

/// Polls `condition` until it returns `Some`. Panics after `timeout`, naming `what`.
///
/// The interval grows from 10 to 100 ms, so that a long wait leaves CPU time for other tests.
pub async fn until_within<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> F,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting for: {what}");
        let interval = started.elapsed() / 8;
        tokio::time::sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}
