//! Keeps the releases that a server has refused while it accepted no writes, to repeat them later.
//!
//! A release deletes only its own value, and values are never reused. A repeat therefore cannot
//! affect a later holder.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::membership::preflight::is_write_outage;
use tokio::time::Instant;

use super::operation_queue::MAX_RELEASES_WHILE_SILENT;
use crate::node::Operation;

/// The refused releases of one node, each with the time of its request.
///
/// They wait outside the operation queue, because the node still answers other operations.
#[derive(Default)]
pub(super) struct RefusedReleases(Mutex<VecDeque<(Arc<Operation>, Instant)>>);

impl RefusedReleases {
    /// Keeps the release in `op`, if it has one and the server's `error` will pass. At the limit,
    /// drops the oldest release.
    pub(super) fn keep(&self, op: &Operation, posted_at: Instant, error: &str) {
        let Some(release) = op.release_of().filter(|_| is_write_outage(error)) else { return };

        let mut releases = self.0.lock();
        if releases.len() >= MAX_RELEASES_WHILE_SILENT {
            releases.pop_front();
        }
        releases.push_back((release.into(), posted_at));
    }

    /// Removes all releases, and returns those that are younger than `max_age`.
    pub(super) fn take(&self, now: Instant, max_age: Duration) -> Vec<(Arc<Operation>, Instant)> {
        let releases = std::mem::take(&mut *self.0.lock());
        releases.into_iter().filter(|(_, posted_at)| now - *posted_at < max_age).collect()
    }
}

#[cfg(test)]
mod tests {
    use redlockd_engine::lease::LockValue;

    use super::*;

    const MAX_AGE: Duration = Duration::from_secs(300);

    fn release(nonce: usize) -> Operation {
        let value = LockValue::new(nonce as u128, None, None);
        Operation::Release { key: "k".into(), value, wake: None }
    }

    #[test]
    fn only_releases_are_kept_and_only_for_errors_that_pass() {
        let (refused, now) = (RefusedReleases::default(), Instant::now());
        for code in ["MISCONF", "OOM", "READONLY", "NOREPLICAS", "LOADING", "BUSY"] {
            let error = format!("{code} no writes");
            refused.keep(&release(1), now, &error);
            refused.keep(&Operation::Inspect { key: "k".into() }, now, &error);
            refused.keep(&release(2), now, "NOPERM no access to this key");

            assert_eq!(refused.take(now, MAX_AGE), [(release(1).into(), now)], "{code}");
        }
    }

    #[test]
    fn the_number_and_the_age_of_releases_are_limited() {
        let (refused, now) = (RefusedReleases::default(), Instant::now());
        for nonce in 0..=MAX_RELEASES_WHILE_SILENT {
            refused.keep(&release(nonce), now, "MISCONF no writes");
        }
        let kept = refused.take(now, MAX_AGE);
        assert_eq!((kept.len(), &*kept[0].0), (MAX_RELEASES_WHILE_SILENT, &release(1)));

        refused.keep(&release(1), now, "MISCONF no writes");
        assert!(refused.take(now + MAX_AGE, MAX_AGE).is_empty());
    }
}
