//! When the next batch goes out, and how large it may be.
//!
//! The callers whom the last one answered are about to ask for the next thing; sent at once, the first few of them would go alone, and the node would be
//! woken several times for what it can do in one call. So a batch waits for most of them. Half as many as before do nearly as well as three quarters; to wait
//! for as many again makes every batch wait for its time. Two batches under way at a time cost more than one: a call by itself takes a server longer than thirty
//! more operations in another one.
//!
//! But callers who all go in step leave the nodes idle while they are served, and the proxy while the nodes work. Where that wastes much, one batch is
//! halved: from then on the halves take turns.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::node::mailbox::WORTH_A_CALL;
use crate::node::script::MAX_BATCH;

/// How long a node may be left idle for a larger batch. A timer's tick, a millisecond, comes on top.
const LINGER: Duration = Duration::from_millis(1);

/// Between two calls. Less does not pay for more calls to all nodes; if it is more, the callers had other things to do.
const WASTED: Range<Duration> = Duration::from_micros(750)..Duration::from_millis(10);

/// See the module.
pub(super) struct Pace {
    /// So many operations need not wait for more.
    pub enough: usize,
    /// No more than these go.
    pub most: usize,
    answered: Instant,
    /// A bit for each of the last calls: the node was idle before it. Once says nothing: we may not have been running.
    idled: u8,
}

impl Pace {
    /// Before the first batch.
    pub fn new(now: Instant) -> Self {
        Self { enough: 0, most: MAX_BATCH, answered: now, idled: 0 }
    }

    /// After a batch of so many operations.
    pub fn after(&self, operations: usize, sent: Instant, answered: Instant) -> Self {
        let (idle, half) = (sent - self.answered, operations.div_ceil(2));
        // With a node that is far away, the second half would only wait for the first.
        let was_idle = half >= WORTH_A_CALL && WASTED.contains(&idle) && idle >= 2 * (answered - sent);
        let most = if was_idle && self.idled != 0 && self.most == MAX_BATCH { half } else { MAX_BATCH };
        Self { enough: operations.min(most) * 3 / 4, most, answered, idled: self.idled << 1 | u8::from(was_idle) }
    }

    /// Nothing waits for more after this.
    pub fn until(&self) -> Instant {
        self.answered + LINGER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After batches of one size, before each of which the node was idle; times in microseconds.
    fn pace(operations: usize, idle: &[u64], took: u64) -> (usize, usize) {
        let pace = idle.iter().fold(Pace::new(Instant::now()), |pace, idle| {
            let sent = pace.answered + Duration::from_micros(*idle);
            pace.after(operations, sent, sent + Duration::from_micros(took))
        });
        (pace.enough, pace.most)
    }

    #[test]
    fn only_many_who_leave_a_near_node_idle_again_and_again_are_halved() {
        assert_eq!(pace(64, &[1_000, 1_000], 300), (24, 32));
        assert_eq!(pace(64, &[1_000, 1_000, 1_000], 300), (48, MAX_BATCH), "once");
        assert_eq!(pace(64, &[400, 400, 1_000], 100), (48, MAX_BATCH), "by chance");
        assert_eq!(pace(64, &[1_000, 1_000], 2_000), (48, MAX_BATCH), "far away");
        assert_eq!(pace(64, &[50_000, 50_000], 300), (48, MAX_BATCH), "bursts");
        assert_eq!(pace(32, &[1_000, 1_000], 300), (24, MAX_BATCH), "few");
    }
}
