//! Decides when the head of a queue stores its turn request, and when it reads the others during a
//! slow job.
//!
//! See `docs/design/protocol/wait-queues.md`, "Slow jobs".
//!
//! Times are durations since any fixed instant.

use std::time::Duration;

use super::turn::slow_job;
use crate::lease::HoldMode;

/// The shortest interval between two reads during one job.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// The hold time from which a head stores its request although the holder is at its own proxy.
///
/// The request slows down the next grant at another proxy, which matters only for short jobs.
const LOCAL_REQUEST_DELAY: Duration = Duration::from_secs(1);

/// The holder that has refused a waiter.
#[derive(Clone, Copy, Debug)]
pub enum Holder {
    /// This proxy granted the lease.
    Local {
        /// The time since the grant.
        held: Duration,
    },
    /// The holder is unknown, or at another proxy.
    Remote,
}

/// One waiter's position among the heads of all proxies' queues.
#[derive(Debug)]
pub struct Standing {
    /// The hold time after which the waiter reads the requests. `None` for a reader, which does not.
    read_delay: Option<Duration>,
    rank: Rank,
    needs_request: bool,
}

#[derive(Clone, Copy, Debug)]
enum Rank {
    /// The waiter has not been refused since the last release.
    Unknown,
    /// The waiter reads the requests at this time, unless the lock is released first.
    ReadDue(Duration),
    /// The waiter has read the requests since the last release.
    Read { at: Duration, is_oldest: bool },
    /// The lock was released while this waiter was the oldest, so the other heads yield to it.
    Next,
}

impl Standing {
    /// Creates the standing of a waiter that has made no attempt yet.
    pub fn new(mode: HoldMode, is_semaphore: bool) -> Self {
        let read_delay = (mode == HoldMode::Exclusive).then(|| slow_job(is_semaphore));
        Self { read_delay, rank: Rank::Unknown, needs_request: false }
    }

    /// Returns whether the waiter must keep a turn request on the nodes.
    pub fn needs_request(&self) -> bool {
        self.needs_request
    }

    /// Returns the time at which to read the other requests, or `None` if no read is planned.
    pub fn read_at(&self) -> Option<Duration> {
        match self.rank {
            Rank::ReadDue(at) => Some(at),
            Rank::Unknown | Rank::Read { .. } | Rank::Next => None,
        }
    }

    /// Returns whether the other heads leave the released lock to this waiter.
    pub fn is_next(&self) -> bool {
        matches!(self.rank, Rank::Next)
    }

    /// Records that `holder` has the lock.
    pub fn on_refusal(&mut self, holder: Holder, now: Duration) {
        let (held, needs_request) = match holder {
            Holder::Local { held } => (held, held >= LOCAL_REQUEST_DELAY),
            Holder::Remote => (Duration::ZERO, true),
        };
        self.needs_request |= needs_request;

        let Some(read_delay) = self.read_delay else {
            self.rank = Rank::Unknown;
            return;
        };
        self.rank = match self.rank {
            Rank::Unknown | Rank::Next => Rank::ReadDue(now + read_delay.saturating_sub(held)),
            // The older waiter may have given up.
            Rank::Read { at, .. } if now >= at + REREAD_INTERVAL => Rank::ReadDue(now),
            rank @ (Rank::ReadDue(_) | Rank::Read { .. }) => rank,
        };
    }

    /// Records a failure other than a refusal. No proxy may yield to a waiter that cannot win.
    pub fn on_error(&mut self) {
        self.rank = Rank::Unknown;
        self.needs_request = false;
    }

    /// Records whether another proxy has stored the request of an older waiter.
    pub fn on_requests(&mut self, has_older: bool, now: Duration) {
        self.rank = Rank::Read { at: now, is_oldest: !has_older };
        self.needs_request |= has_older;
    }

    /// Records that the waiter yields to an older one.
    pub fn on_yield(&mut self) {
        self.needs_request = true;
    }

    /// Records a release through any proxy. Several nodes may report the same release.
    pub fn on_release(&mut self) {
        self.rank = match self.rank {
            Rank::Read { is_oldest: true, .. } | Rank::Next => Rank::Next,
            Rank::Unknown | Rank::ReadDue(_) | Rank::Read { .. } => Rank::Unknown,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn refused_at_zero(holder: Holder) -> Standing {
        let mut standing = Standing::new(HoldMode::Exclusive, false);
        standing.on_refusal(holder, Duration::ZERO);
        standing
    }

    #[test]
    fn a_head_reads_once_the_job_is_slow() {
        assert_eq!(refused_at_zero(Holder::Remote).read_at(), Some(50 * MS));
        assert_eq!(refused_at_zero(Holder::Local { held: 30 * MS }).read_at(), Some(20 * MS));
        assert_eq!(
            refused_at_zero(Holder::Local { held: 90 * MS }).read_at(),
            Some(Duration::ZERO)
        );

        let mut released = refused_at_zero(Holder::Remote);
        released.on_release();
        assert_eq!(released.read_at(), None);
    }

    #[test]
    fn a_reader_stores_a_request_but_reads_none() {
        let mut reader = Standing::new(HoldMode::Shared, false);
        reader.on_refusal(Holder::Remote, Duration::ZERO);
        assert_eq!((reader.needs_request(), reader.read_at()), (true, None));
    }

    #[test]
    fn a_head_reads_again_at_most_once_per_second() {
        let mut standing = refused_at_zero(Holder::Remote);
        standing.on_requests(true, 50 * MS);
        standing.on_refusal(Holder::Remote, 1_049 * MS);
        assert_eq!(standing.read_at(), None);
        standing.on_refusal(Holder::Remote, 1_050 * MS);
        assert_eq!(standing.read_at(), Some(1_050 * MS));
    }

    #[test]
    fn the_oldest_head_is_next_until_it_is_refused() {
        for (mode, has_older) in
            [(HoldMode::Exclusive, false), (HoldMode::Exclusive, true), (HoldMode::Shared, false)]
        {
            let mut standing = Standing::new(mode, false);
            standing.on_requests(has_older, 50 * MS);
            standing.on_release();
            standing.on_release();
            assert_eq!(standing.is_next(), !has_older);

            standing.on_refusal(Holder::Remote, 100 * MS);
            assert!(!standing.is_next());
        }
    }

    #[test]
    fn behind_a_local_holder_a_request_needs_an_older_waiter_or_a_long_job() {
        let mut standing = refused_at_zero(Holder::Local { held: 999 * MS });
        standing.on_requests(false, MS);
        assert!(!standing.needs_request());
        standing.on_requests(true, MS);
        assert!(standing.needs_request());

        assert!(refused_at_zero(Holder::Local { held: 1_000 * MS }).needs_request());
    }

    #[test]
    fn an_error_withdraws_the_request() {
        let mut standing = refused_at_zero(Holder::Remote);
        standing.on_error();
        assert_eq!((standing.needs_request(), standing.read_at()), (false, None));
    }
}
