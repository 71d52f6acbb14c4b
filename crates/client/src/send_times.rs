//! Records when the client sent each session message, so that it can compute when its leases
//! expire.
//!
//! Invariant: a lookup never returns a time later than the actual send time. An imprecise result
//! can therefore only make the client consider a lease expired too early.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of message send times stored per session.
///
/// At this limit, every second entry is discarded. The oldest entries cannot simply be dropped,
/// because the response to a long wait can refer to a very old message.
const MAX_ENTRIES: usize = 4_096;

/// Send times of a session's messages, by sequence number.
///
/// An entry is kept even after the proxy has acknowledged its message. Each renewal refers to the
/// last message received before the renewal began, so responses can acknowledge messages out of
/// order.
#[derive(Debug, Default)]
pub(super) struct MessageSendTimes {
    entries: VecDeque<(u64, Instant)>,
    last_seq: u64,
}

impl MessageSendTimes {
    /// Records the send time of message `seq`. Call it before sending the message.
    pub(super) fn on_send(&mut self, seq: u64, now: Instant) {
        if self.entries.len() >= MAX_ENTRIES {
            self.thin();
        }
        self.entries.push_back((seq, now));
        self.last_seq = seq;
    }

    /// Appends the send times of the stream that has resumed this session.
    pub(super) fn followed_by(mut self, next: Self) -> Self {
        // This stream was still in use after the next one's first message. A lookup of that message
        // can fall back to these entries, so none of them may be later.
        if let Some(&(first_seq, first_sent)) = next.entries.front() {
            self.entries.retain(|(seq, sent)| *seq < first_seq && *sent <= first_sent);
        }

        for (seq, sent) in next.entries {
            self.on_send(seq, sent);
        }
        self
    }

    /// Discards every other stored send time to bound memory use.
    ///
    /// A lookup of a discarded entry uses the preceding one, which is earlier and therefore safe.
    fn thin(&mut self) {
        let mut keep = false;
        self.entries.retain(|_| {
            keep = !keep;
            keep
        });
    }

    /// Returns the local instant from which the validity of a granted or renewed lease is measured.
    ///
    /// This is the send time of the message with sequence number `acked`, plus `since_ack`, but no
    /// later than `now`. Returns `None` if no such message was sent.
    pub(super) fn validity_start(
        &self,
        acked: u64,
        since_ack: Duration,
        now: Instant,
    ) -> Option<Instant> {
        if acked > self.last_seq {
            return None;
        }

        let not_later = self.entries.partition_point(|(seq, _)| *seq <= acked);
        let (_, sent) = *self.entries.get(not_later.checked_sub(1)?)?;
        Some(offset_send_time(sent, since_ack, now))
    }
}

/// Returns a lower bound, on the client's clock, for the time at which the proxy sent a response.
///
/// `sent` is when the client sent a message, and `since_ack` is how long after receiving that
/// message the proxy responded. The result is capped at `now`, in case `since_ack` is impossibly
/// long.
pub(super) fn offset_send_time(sent: Instant, since_ack: Duration, now: Instant) -> Instant {
    sent.checked_add(since_ack).map_or(now, |base| base.min(now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn validity_counts_from_the_message_that_was_received() {
        let (mut send_times, start) = (MessageSendTimes::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        send_times.on_send(3, at(0));
        send_times.on_send(7, at(100));
        assert_eq!(send_times.validity_start(3, Duration::from_millis(20), at(150)), Some(at(20)));
        assert_eq!(send_times.validity_start(7, Duration::ZERO, at(150)), Some(at(100)));
        assert_eq!(send_times.validity_start(7, Duration::from_millis(30), at(150)), Some(at(130)));
        assert_eq!(
            send_times.validity_start(7, Duration::from_secs(9), at(150)),
            Some(at(150)),
            "not later than now"
        );
        assert_eq!(send_times.validity_start(8, Duration::ZERO, at(150)), None, "never sent");
        assert_eq!(
            send_times.validity_start(3, Duration::ZERO, at(150)),
            Some(at(0)),
            "older than a previously acknowledged message"
        );
        assert_eq!(
            send_times.validity_start(5, Duration::ZERO, at(150)),
            Some(at(0)),
            "falls back to the preceding message"
        );
        assert_eq!(
            send_times.validity_start(0, Duration::ZERO, at(150)),
            None,
            "precedes the first message"
        );
    }

    #[test]
    fn overlapping_streams_never_yield_a_later_time() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut old = MessageSendTimes::default();
        let mut new = MessageSendTimes::default();
        old.on_send(1, at(0));
        new.on_send(100, at(10));
        old.on_send(2, at(20));
        old.on_send(3, at(30));

        let mut both = old.followed_by(new);
        assert_eq!(both.validity_start(100, Duration::ZERO, at(50)), Some(at(10)));

        both.thin();
        assert_eq!(both.validity_start(100, Duration::ZERO, at(50)), Some(at(0)));
    }

    proptest! {
        /// Thinning bounds memory use and never yields a time later than the actual send time.
        #[test]
        #[ignore = "slow"]
        fn validity_never_starts_after_the_send_time(
            steps in proptest::collection::vec((1_u64..5, 0_u64..50, prop::option::weighted(0.01, 0_u64..9_000)), 1..6_000)
        ) {
            let (mut send_times, start) = (MessageSendTimes::default(), Instant::now());
            let (mut all, mut seq, mut now) = (Vec::new(), 0, start);
            for (step, wait, back) in steps {
                seq += step;
                now += Duration::from_millis(wait);
                send_times.on_send(seq, now);
                all.push((seq, now));
                prop_assert!(send_times.entries.len() <= MAX_ENTRIES);
                let Some(back) = back else { continue };
                let acked = seq.saturating_sub(back);
                let Some((_, sent)) = all.iter().rev().find(|(seq, _)| *seq <= acked) else { continue };
                let base = send_times.validity_start(acked, Duration::ZERO, now);
                prop_assert!(base.is_some_and(|base| base <= *sent));
            }
        }
    }
}
