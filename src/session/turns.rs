//! What sessions do by themselves, and nobody waits for: renewals, and the releases of those that end. Thousands of them can have it to do at the same
//! moment, such as when a machine with all their clients stops. Then it takes turns, so that it neither fills the nodes' mailboxes nor
//! stands before what callers wait for.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::engine::lease::Ttl;
use crate::engine::validity::ceil_millis;
use crate::groups::Groups;
use crate::node::env::Env;
use crate::node::script::MAX_BATCH;

/// So many releases begin at a time: who wants a lock meanwhile waits behind them, in each call to a node.
const BEGIN_AT_A_TIME: usize = 16;

/// The next one begins when one has ended, or after this: nodes that are far away are not busy for that.
const BEGINNING: Duration = Duration::from_millis(2);

/// Of all sessions of a proxy.
pub(super) struct Turns {
    /// Apart, because releases can wait and renewals can not.
    renewals: Semaphore,
    releases: Semaphore,
    beginnings: Semaphore,
}

impl Default for Turns {
    fn default() -> Self {
        // As many as a node takes in one call: the next ones are there when it is done with these.
        Self {
            renewals: Semaphore::new(MAX_BATCH),
            releases: Semaphore::new(MAX_BATCH),
            beginnings: Semaphore::new(BEGIN_AT_A_TIME),
        }
    }
}

impl Turns {
    /// Carries out a release in its turn.
    pub async fn release<T>(&self, env: &dyn Env, mut release: impl Future<Output = T> + Unpin) -> T {
        // None is ever closed.
        let (_turn, beginning) = (self.releases.acquire().await, self.beginnings.acquire().await);
        tokio::select! {
            biased;
            done = &mut release => return done,
            () = env.sleep_until(env.now() + BEGINNING) => drop(beginning),
        }
        release.await
    }

    /// Until it is dropped, a renewal may go on; and for how long that may be: it was to end at a certain instant, which does not move while it waits.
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
    use std::cell::Cell;

    use super::*;
    use crate::node::env::SystemEnv;

    /// How many releases that take so long each are under way at most.
    async fn at_a_time(ms: u64) -> usize {
        let (turns, now, most) = (Turns::default(), Cell::new(0), Cell::new(0));
        let release = async || {
            now.set(now.get() + 1);
            most.set(most.get().max(now.get()));
            tokio::time::sleep(Duration::from_millis(ms)).await;
            now.set(now.get() - 1);
        };
        futures::future::join_all((0..2 * MAX_BATCH).map(|_| turns.release(&SystemEnv, Box::pin(release())))).await;
        most.get()
    }

    #[tokio::test(start_paused = true)]
    async fn few_releases_stand_before_others_at_near_nodes_and_far_ones_are_kept_busy() {
        assert_eq!([at_a_time(1).await, at_a_time(200).await], [BEGIN_AT_A_TIME, MAX_BATCH]);
    }

    #[test]
    fn a_renewal_that_waited_makes_no_lease_last_beyond_the_instant_that_was_reckoned() {
        let ttl = |ms| Ttl::from_millis(ms, Ttl::LONGEST).unwrap();
        let after = |micros| shorter(ttl(1_000), Duration::from_micros(micros)).as_millis();
        assert_eq!([0, 1, 2_000, 989_999].map(after), [1_000, 999, 998, 10]);
        assert_eq!(after(5_000_000), Ttl::SHORTEST_MS, "it was lost meanwhile, and nothing revives it");
    }
}
