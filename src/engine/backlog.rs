//! More callers than can be served: how many attempts are under way at a time, and who had better not wait for room (protocol section 3).

use std::time::Duration;

use super::lease::Ttl;
use super::validity::votes_within;

/// Attempts at a time: as many as a node takes in one call, and as many for the next one. More would only wait, while the time for their votes runs.
pub const ROOM: u32 = 1_024;

/// In so much time a slow machine has the votes of all of them twice over.
const ROOM_LASTS_MS: u32 = 256;

/// Fewer at a time would make the calls to the nodes too small to be worth them.
const FEWEST: u32 = 64;

/// How much of the room an attempt takes: the less time its votes have, the fewer of its kind can stand before it.
pub fn weight(ttl: Ttl) -> u32 {
    let ms = u32::try_from(votes_within(ttl).as_millis()).unwrap_or(u32::MAX);
    ROOM_LASTS_MS.div_ceil(ms.max(1)).min(ROOM / FEWEST)
}

/// Those who wait for room, by their weights, and how fast it has been made of late.
#[derive(Debug, Default)]
pub struct Backlog {
    waiting: u32,
    /// For each unit of weight.
    pace: Duration,
}

impl Backlog {
    /// One more, whose caller has so much time `left`: how much stands before it. `Err`: how long it would have to wait, which is more than half of
    /// that. The attempt needs the rest.
    pub fn join(&mut self, weight: u32, left: Option<Duration>) -> Result<u32, Duration> {
        let (before, expected) = (self.waiting, self.pace.saturating_mul(self.waiting));
        if left.is_some_and(|left| expected > left / 2) {
            return Err(expected);
        }
        self.waiting += weight;
        Ok(before)
    }

    /// One has got room, after so much time behind so much.
    pub fn served(&mut self, before: u32, waited: Duration) {
        // Room is made a call at a time: to wait for one of them behind few says nothing worse of many.
        self.pace = waited / before.max(ROOM);
    }

    /// One waits no longer, served or not.
    pub fn leave(&mut self, weight: u32) {
        self.waiting -= weight;
        if self.waiting == 0 {
            self.pace = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shorter_the_leases_the_fewer_attempts_at_a_time() {
        let at_a_time = |ms| ROOM / weight(Ttl::from_millis(ms, Ttl::LONGEST).unwrap());
        assert_eq!([10, 100, 500, 1_000, 3_000, 300_000].map(at_a_time), [64, 64, 170, 341, 1_024, 1_024]);
    }

    #[test]
    fn only_a_backlog_that_is_known_to_be_too_slow_refuses() {
        let (mut backlog, ms) = (Backlog::default(), Duration::from_millis);
        assert_eq!(backlog.join(3_999, Some(ms(1))), Ok(0));
        assert_eq!(backlog.join(1, Some(ms(1))), Ok(3_999), "nothing is known yet");
        backlog.served(2_000, ms(100));
        assert_eq!(backlog.join(1, Some(ms(399))), Err(ms(200)));
        assert_eq!(backlog.join(1, Some(ms(400))), Ok(4_000));
        assert_eq!(backlog.join(1, None), Ok(4_001));
        backlog.leave(4_002);
        assert_eq!([4_000, 1].map(|weight| backlog.join(weight, Some(ms(1)))), [Ok(0), Ok(4_000)], "that one is over");
    }
}
