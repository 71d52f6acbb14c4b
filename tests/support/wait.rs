//! Polls conditions with a timeout.

use std::time::{Duration, Instant};

/// Default timeout for waits in tests. It is generous so that a slow machine does not cause
/// failures.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `condition` until it returns `Some`. Panics after `TEST_TIMEOUT`, naming `what`.
pub async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    condition: impl FnMut() -> F,
) -> T {
    until_within(TEST_TIMEOUT, what, condition).await
}

/// Polls `condition` every 10 ms until it returns `Some`. Panics after `timeout`, naming `what`.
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
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
