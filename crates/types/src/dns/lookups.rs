//! Decides which answer a caller gets from the overlapping lookups of one hostname.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// How long the answer of a slow lookup stays usable. It exceeds the time between two attempts.
const SLOW_ANSWER_LIFETIME: Duration = Duration::from_secs(5);

/// The wait from which a lookup explains a timeout. It is below every limit of an attempt.
const MIN_STALL: Duration = Duration::from_millis(500);

/// The limit for the threads of one hostname. Beyond it, a caller waits for the latest lookup.
const MAX_PENDING_LOOKUPS: u32 = 32;

/// The addresses of a host, or the resolver's error.
pub(super) type LookupResult = Result<Vec<SocketAddr>, String>;

/// The earlier answers that a caller accepts while its own lookup is pending.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reuse {
    /// The latest answer, if it is recent and its lookup took at least this long.
    SlowAnswer(Duration),
    /// The last known addresses. They also replace an error.
    LastAddresses,
}

/// The lookups of one hostname, which are numbered from 1 in the order of their start.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    latest: u64,
    pending: u32,
    /// The answer of the lookup with the highest number that has ended.
    answer: Option<Answer>,
    /// The last known addresses, with the number of their lookup.
    known: Option<(u64, Vec<SocketAddr>)>,
    /// The time since which callers have been waiting, and none has got a result.
    waiting_since: Option<Instant>,
}

#[derive(Debug)]
struct Answer {
    number: u64,
    result: LookupResult,
    started: Instant,
    ended: Instant,
}

impl Lookups {
    /// Registers a new lookup, unless too many are pending.
    ///
    /// Callers do not share a pending lookup otherwise, because its query may have been lost.
    pub(super) fn try_start(&mut self) -> bool {
        if self.pending == MAX_PENDING_LOOKUPS {
            return false;
        }
        self.pending += 1;
        self.latest += 1;
        true
    }

    pub(super) fn latest(&self) -> u64 {
        self.latest
    }

    /// Returns the number of the lookup that has given the last known addresses, or 0 without any.
    pub(super) fn last_successful(&self) -> u64 {
        self.known.as_ref().map_or(0, |(number, _)| *number)
    }

    /// Records the end of a lookup. Its answer never replaces that of a later lookup.
    pub(super) fn on_end(
        &mut self,
        number: u64,
        result: LookupResult,
        started: Instant,
        ended: Instant,
    ) {
        self.pending -= 1;

        if let Ok(addresses) = &result
            && self.known.as_ref().is_none_or(|(known, _)| *known < number)
        {
            self.known = Some((number, addresses.clone()));
        }
        if !self.has_ended(number) {
            self.answer = Some(Answer { number, result, started, ended });
        }
    }

    /// Returns whether the lookup `number` or a later one has ended.
    pub(super) fn has_ended(&self, number: u64) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.number >= number)
    }

    /// Returns the result for the caller of the lookup `number`, or `None` if it must wait.
    pub(super) fn result(&self, number: u64, reuse: Reuse, now: Instant) -> Option<LookupResult> {
        let answer = self.answer.as_ref()?;
        let is_reusable = match (reuse, &self.known) {
            (Reuse::LastAddresses, Some((_, addresses))) => return Some(Ok(addresses.clone())),
            (Reuse::LastAddresses, None) => false,
            (Reuse::SlowAnswer(slow), _) => {
                let is_slow = answer.ended - answer.started >= slow;
                is_slow && now < answer.ended + SLOW_ANSWER_LIFETIME && answer.result.is_ok()
            }
        };

        (self.has_ended(number) || is_reusable).then(|| answer.result.clone())
    }

    pub(super) fn on_waiting(&mut self, now: Instant) {
        self.waiting_since.get_or_insert(now);
    }

    pub(super) fn on_served(&mut self) {
        self.waiting_since = None;
    }

    /// Returns whether callers have been waiting for a while, and none has got a result.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.waiting_since.is_some_and(|since| now >= since + MIN_STALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRICT: Reuse = Reuse::SlowAnswer(Duration::from_millis(1_400));

    fn address(last_byte: u8) -> LookupResult {
        Ok(vec![SocketAddr::from(([10, 0, 0, last_byte], 0))])
    }

    fn failure() -> LookupResult {
        Err("no name server".to_owned())
    }

    /// The lookups of a host, with times in milliseconds.
    struct Host {
        lookups: Lookups,
        epoch: Instant,
        starts: Vec<u64>,
    }

    impl Host {
        fn new() -> Self {
            Self { lookups: Lookups::default(), epoch: Instant::now(), starts: Vec::new() }
        }

        fn at(&self, ms: u64) -> Instant {
            self.epoch + Duration::from_millis(ms)
        }

        fn start(&mut self, ms: u64) -> u64 {
            assert!(self.lookups.try_start());
            self.starts.push(ms);
            self.lookups.latest()
        }

        fn end(&mut self, number: u64, result: LookupResult, ms: u64) {
            let started = self.at(self.starts[number as usize - 1]);
            self.lookups.on_end(number, result, started, self.at(ms));
        }

        fn result(&self, number: u64, reuse: Reuse, ms: u64) -> Option<LookupResult> {
            self.lookups.result(number, reuse, self.at(ms))
        }
    }

    #[test]
    fn a_slow_answer_serves_the_attempts_of_the_next_five_seconds() {
        let mut host = Host::new();
        let (first, second) = (host.start(0), host.start(4_000));
        assert_eq!(host.result(second, STRICT, 4_100), None);

        host.end(first, address(1), 5_000);

        assert_eq!(host.result(second, STRICT, 9_999), Some(address(1)));
        assert_eq!(host.result(second, STRICT, 10_000), None);
    }

    #[test]
    fn neither_an_answer_that_fits_an_attempt_nor_an_error_is_reused() {
        for (result, took_ms) in [(address(1), 1_300), (failure(), 5_000)] {
            let mut host = Host::new();
            let first = host.start(0);
            host.end(first, result.clone(), took_ms);
            let second = host.start(took_ms);

            assert_eq!(host.result(first, STRICT, took_ms), Some(result));
            assert_eq!(host.result(second, STRICT, took_ms + 100), None);
        }
    }

    #[test]
    fn a_lookup_whose_query_was_lost_neither_delays_nor_replaces_a_later_one() {
        let mut host = Host::new();
        let (lost, later) = (host.start(0), host.start(500));

        host.end(later, address(2), 800);
        assert_eq!(host.result(lost, STRICT, 800), Some(address(2)));

        host.end(lost, address(1), 5_000);
        let next = host.start(5_000);
        assert_eq!(host.result(next, STRICT, 5_100), None);
        assert_eq!(host.result(next, Reuse::LastAddresses, 5_100), Some(address(2)));
    }

    #[test]
    fn the_last_addresses_outlast_failures_only_for_a_client() {
        let mut host = Host::new();
        let (slow, failed) = (host.start(0), host.start(1_000));
        host.end(failed, failure(), 1_001);
        assert_eq!(host.result(failed, Reuse::LastAddresses, 1_001), Some(failure()));

        host.end(slow, address(1), 5_000);

        assert_eq!(host.result(failed, Reuse::LastAddresses, 3_600_000), Some(address(1)));
        assert_eq!(host.result(failed, STRICT, 5_000), Some(failure()));
    }

    #[test]
    fn pending_lookups_are_limited() {
        let mut host = Host::new();
        for _ in 0..MAX_PENDING_LOOKUPS {
            host.start(0);
        }
        assert!(!host.lookups.try_start());

        host.end(1, failure(), 30_000);

        assert!(host.lookups.try_start());
    }

    #[test]
    fn a_lookup_explains_a_timeout_only_while_no_caller_is_served() {
        let mut host = Host::new();
        host.lookups.on_waiting(host.at(0));
        assert!(!host.lookups.is_stalled(host.at(100)));

        host.lookups.on_waiting(host.at(1_900));
        assert!(host.lookups.is_stalled(host.at(2_000)));

        host.lookups.on_served();
        assert!(!host.lookups.is_stalled(host.at(2_000)));
    }
}
