//! Whether more than one caller is here. One that is alone has all of this proxy and of the nodes; beside others, a caller that wants very much gets it
//! in small pieces, with room for the others in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::node::env::Env;

/// For so long after its last word a caller counts as here.
const HERE_FOR: Duration = Duration::from_secs(1);

/// So many connections that were quiet are heard each time that all other tasks have had their turn.
const BACK_AT_A_TIME: usize = 16;

/// However busy the others are, such a connection waits no longer than this for each one before it,
const FOR_EACH: Duration = Duration::from_micros(200);

/// nor than this, or half of its pause: what it says may be the answer to a ping, or a keep-alive.
const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// Those who have said something lately.
pub struct Company {
    env: Arc<dyn Env>,
    epoch: Instant,
    /// Who was last.
    last: AtomicUsize,
    /// Until when there is more than one, in milliseconds; 0: there is one.
    until: AtomicU64,
    /// Turns for connections that were quiet, and how many want one.
    back: Semaphore,
    coming_back: AtomicU32,
}

impl Company {
    /// There is none yet.
    pub fn new(env: Arc<dyn Env>) -> Self {
        Self {
            epoch: env.now(),
            env,
            last: AtomicUsize::new(0),
            until: AtomicU64::new(0),
            back: Semaphore::new(BACK_AT_A_TIME),
            coming_back: AtomicU32::new(0),
        }
    }

    pub(crate) fn now(&self) -> Instant {
        self.env.now()
    }

    /// A connection says something, or ends, after such a pause. If it was quiet, that is taken in when this task has ended. Thousands can speak up
    /// at once, such as when their machine stops: every step of what is under way, and of the renewals of short leases, would wait for all of them.
    ///
    /// A task, so that a connection which is not read any more keeps no other one waiting.
    pub(crate) fn turn(self: &Arc<Self>, pause: Duration) -> Option<JoinHandle<()>> {
        let this = (pause > HERE_FOR).then(|| self.clone())?;
        let before = self.coming_back.fetch_add(1, Ordering::Relaxed);
        let until = self.now() + (before * FOR_EACH).min(LONGEST_WAIT).min(pause / 2);
        Some(tokio::spawn(async move {
            tokio::select! {
                biased;
                _turn = this.back.acquire() => tokio::task::yield_now().await,
                () = this.env.sleep_until(until) => {}
            }
            this.coming_back.fetch_sub(1, Ordering::Relaxed);
        }))
    }

    /// This one says something; each has a number of its own, and none has 0. Costs next to nothing while it is alone.
    pub fn joins(&self, number: usize) {
        let before = self.last.load(Ordering::Relaxed);
        if before == number {
            return;
        }
        self.last.store(number, Ordering::Relaxed);
        if before != 0 {
            let until = self.env.now() - self.epoch + HERE_FOR;
            self.until.store(u64::try_from(until.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    /// Whether there is more than one.
    pub fn is_here(&self) -> bool {
        let until = self.until.load(Ordering::Relaxed);
        if until == 0 {
            return false;
        }
        let is_here = (self.env.now() - self.epoch).as_millis() < u128::from(until);
        if !is_here {
            self.until.store(0, Ordering::Relaxed);
        }
        is_here
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::env::SystemEnv;

    #[tokio::test(start_paused = true)]
    async fn one_is_alone_until_another_comes_and_again_a_second_after_it_has_gone() {
        let company = Company::new(Arc::new(SystemEnv));
        for _ in 0..3 {
            company.joins(7);
            assert!(!company.is_here());
        }
        company.joins(8);
        company.joins(7);
        tokio::time::advance(HERE_FOR / 2).await;
        assert!(company.is_here());
        company.joins(7);
        tokio::time::advance(HERE_FOR / 2).await;
        assert!(!company.is_here() && !company.is_here());
        company.joins(8);
        assert!(company.is_here());
    }

    #[tokio::test(start_paused = true)]
    async fn who_was_quiet_is_heard_in_time_however_slowly_the_turns_come() {
        let company = Arc::new(Company::new(Arc::new(SystemEnv)));
        let _none_is_left = company.back.acquire_many(BACK_AT_A_TIME as u32).await;
        for (herd, pause_s, waits_ms) in [(20_000, 60, 2_000), (20_000, 2, 1_000), (51, 60, 10)] {
            let began = company.now();
            futures::future::join_all((0..herd).filter_map(|_| company.turn(Duration::from_secs(pause_s)))).await;
            assert_eq!((company.now() - began).as_millis(), waits_ms);
        }
    }
}
