//! What sessions do by themselves, and nobody waits for: renewals, and the releases of those that end. Thousands of them can have it to do at the same
//! moment, such as when a machine with all their clients stops. Then it takes turns, so that it neither fills the nodes' mailboxes nor
//! stands before what callers wait for.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::engine::lease::Ttl;
use crate::engine::validity::ceil_millis;
use crate::groups::Groups;
use crate::node::script::MAX_BATCH;

/// Of all sessions of a proxy.
pub(super) struct Turns {
    /// Apart, because releases can wait and renewals can not.
    renewals: Semaphore,
    releases: Semaphore,
}

impl Default for Turns {
    fn default() -> Self {
        // As many as a node takes in one call: the next ones are there when it is done with these.
        Self { renewals: Semaphore::new(MAX_BATCH), releases: Semaphore::new(MAX_BATCH) }
    }
}

impl Turns {
    /// Until it is dropped, a release may go on.
    pub async fn release(&self) -> Option<SemaphorePermit<'_>> {
        // None is ever closed.
        self.releases.acquire().await.ok()
    }

    /// The same for a renewal, and for how long that may be: it was to end at a certain instant, which does not move while it waits.
    pub async fn renewal(&self, coordinator: &Groups, ttl: Ttl) -> (Option<SemaphorePermit<'_>>, Ttl) {
        if let Ok(turn) = self.renewals.try_acquire() {
            return (Some(turn), ttl);
        }
        let began = coordinator.now();
        let turn = self.renewals.acquire().await.ok();
        (turn, shorter(ttl, coordinator.now() - began))
    }
}

/// No renewal shortens what a lease has, so that the least that there is does no harm.
fn shorter(ttl: Ttl, by: Duration) -> Ttl {
    let left = ttl.as_millis().saturating_sub(ceil_millis(by)).max(Ttl::SHORTEST_MS);
    Ttl::from_millis(left, ttl).unwrap_or(ttl)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_that_waited_makes_no_lease_last_beyond_the_instant_that_was_reckoned() {
        let ttl = |ms| Ttl::from_millis(ms, Ttl::LONGEST).unwrap();
        let after = |micros| shorter(ttl(1_000), Duration::from_micros(micros)).as_millis();
        assert_eq!([0, 1, 2_000, 989_999].map(after), [1_000, 999, 998, 10]);
        assert_eq!(after(5_000_000), Ttl::SHORTEST_MS, "it was lost meanwhile, and nothing revives it");
    }
}
