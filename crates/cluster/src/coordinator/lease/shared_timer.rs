//! One timer for many short timeouts that rarely expire.
//!
//! Tokio wakes its I/O driver with a system call for each new timer that is earlier than the
//! driver's next wake-up. A burst of requests with their own timers would make one call each.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

/// The maximum difference between deadlines that share a timer.
const MAX_DEADLINE_GAP: Duration = Duration::from_millis(1);

type Sleep = Shared<BoxFuture<'static, ()>>;

/// The most recent timer and its deadline.
#[derive(Default)]
pub(crate) struct SharedTimer(Mutex<Option<(Instant, Sleep)>>);

impl SharedTimer {
    /// Sleeps until `deadline`. Starts its own timer only after the shared one has expired.
    pub(super) async fn sleep_until(&self, env: &dyn Env, deadline: Instant) {
        self.shortly_before(env, deadline).await;
        if env.now() < deadline {
            env.sleep_until(deadline).await;
        }
    }

    fn shortly_before(&self, env: &dyn Env, deadline: Instant) -> Sleep {
        match &mut *self.0.lock() {
            Some((at, sleep)) if (*at..=*at + MAX_DEADLINE_GAP).contains(&deadline) => {
                sleep.clone()
            }
            latest => {
                let sleep = env.sleep_until(deadline).shared();
                *latest = Some((deadline, sleep.clone()));
                sleep
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use redlockd_redis::node::time_and_random::TokioClockEnv;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_close_deadlines_share_a_timer() {
        let (timer, start) = (SharedTimer::default(), Instant::now());
        let [first, close, far] = [5, 6, 7]
            .map(|ms| timer.shortly_before(&TokioClockEnv, start + Duration::from_millis(ms)));
        assert!(first.ptr_eq(&close) && !first.ptr_eq(&far));
    }

    #[tokio::test(start_paused = true)]
    async fn each_sleep_ends_at_its_own_deadline() {
        let (timer, start) = (&SharedTimer::default(), Instant::now());
        let sleeps = [5, 6, 5, 4, 9].map(Duration::from_millis).map(|time| async move {
            timer.sleep_until(&TokioClockEnv, start + time).await;
            assert_eq!(Instant::now() - start, time);
        });
        futures::future::join_all(sleeps).await;
    }
}
