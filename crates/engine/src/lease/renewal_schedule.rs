//! Schedules the renewals of a session's lease, and decides when to report it as at risk or lost.
//!
//! See `docs/design/protocol/sessions.md`, "Session events".
//!
//! All instants are durations since the start of the session.

use std::num::NonZeroU64;
use std::time::Duration;

use super::Ttl;
use super::validity::{DriftFactor, ceil_millis};

/// A lease is renewed every `ttl / RENEWAL_DIVISOR`.
const RENEWAL_DIVISOR: u32 = 3;

/// A renewal may run up to `ttl / SHARED_TICK_DIVISOR` early, to be batched with another one.
const SHARED_TICK_DIVISOR: u32 = 12;

/// A failed renewal is retried after `ttl / RETRY_DIVISOR`, or after `ttl / EARLY_RENEWAL_DIVISOR`
/// if the lease is at risk for lack of a quorum.
const RETRY_DIVISOR: u32 = 12;

/// The longest delay before a failed [check](RenewalSchedule::request_check) is retried.
const MAX_CHECK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// After a long wait for the lock, the first renewal is due after `ttl / EARLY_RENEWAL_DIVISOR`.
///
/// A wait is long if it exceeds the TTL. The drift for such a wait can use up much of the validity,
/// so the client might otherwise have to give up the lease before its first renewal. The short
/// delay lets the grant reach the client first.
const EARLY_RENEWAL_DIVISOR: u32 = 50;

/// An unrenewed lease is reported as lost `validity / LOSS_MARGIN_DIVISOR` before it expires.
///
/// The margin lets the report reach the client in time.
const LOSS_MARGIN_DIVISOR: u32 = 8;

/// The minimum time by which a renewal must extend a lease to be worth sending.
///
/// TTLs are whole milliseconds, so a lease that is renewed up to a time limit always ends a
/// fraction of a millisecond before that limit. Without this minimum, ever shorter renewals would
/// follow, and the loss would be reported too late.
const MIN_RENEWAL_GAIN: Duration = Duration::from_millis(2);

/// The reason why a session's lease cannot be renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalBlocker {
    /// A quorum of the nodes no longer stores the lease.
    NotHeld,
    /// Too few nodes replied in time.
    NoQuorum,
    /// The client has stopped sending keep-alives.
    NoKeepAlive,
    /// The lease has reached its maximum hold time.
    MaxHold,
    /// The client no longer has permission to hold the lock.
    NotAllowed,
    /// An operator has revoked the lease.
    Revoked,
}

/// The action that is due for a session's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalAction {
    /// Renew the lease with this TTL, then call [`RenewalSchedule::renewed`] or
    /// [`RenewalSchedule::not_renewed`].
    Renew(Ttl),
    /// Report to the client that the lease is at risk.
    AtRisk(RenewalBlocker),
    /// Report to the client that the lease is lost, and stop renewing it.
    Lost(RenewalBlocker),
}

/// A point in time stored in 8 bytes, half the size of a [`Duration`].
///
/// It counts nanoseconds since an origin that the caller chooses, with a range of 584 years. The
/// size matters because every lease stores several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CompactInstant {
    /// Nanoseconds since the origin plus one, so that an `Option` needs no extra space.
    ns: NonZeroU64,
}

impl CompactInstant {
    /// Creates the instant that lies `since_beginning` after the origin. Saturates at the end of
    /// the range.
    pub fn at(since_beginning: Duration) -> Self {
        let ns = u64::try_from(since_beginning.as_nanos()).unwrap_or(u64::MAX);
        Self { ns: NonZeroU64::MIN.saturating_add(ns) }
    }

    /// Returns the time since the origin.
    pub fn since_beginning(self) -> Duration {
        Duration::from_nanos(self.ns.get() - 1)
    }
}

/// Whether a renewal is in flight, and whether it or the next one is a
/// [check](RenewalSchedule::request_check).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenewalState {
    Idle,
    Renewing,
    CheckPending,
    Checking,
}

impl RenewalState {
    fn is_in_flight(self) -> bool {
        matches!(self, Self::Renewing | Self::Checking)
    }

    fn needs_check(self) -> bool {
        matches!(self, Self::CheckPending | Self::Checking)
    }

    fn start(&mut self) {
        *self = if self.needs_check() { Self::Checking } else { Self::Renewing };
    }

    fn abort(&mut self) {
        *self = if self.needs_check() { Self::CheckPending } else { Self::Idle };
    }

    fn request_check(&mut self) {
        *self = if self.is_in_flight() { Self::Checking } else { Self::CheckPending };
    }
}

/// The renewal timing of one lease in a session.
///
/// Invariants:
///
/// - The lease is never renewed beyond one TTL after the client's last message, nor beyond its
///   maximum hold time.
/// - A risk is reported at most once between two successful renewals, and before a loss.
/// - A loss is reported before the validity ends.
#[derive(Clone, Debug)]
pub struct RenewalSchedule {
    ttl: Ttl,
    hold_ends: Option<CompactInstant>,
    /// The start time of the last successful grant or renewal.
    ///
    /// `current_ttl` and `drift_ms` are its TTL and its drift allowance.
    started: CompactInstant,
    current_ttl: Ttl,
    drift_ms: u32,
    /// Set if a long wait for the lock has shortened the lease's validity.
    ///
    /// After a wait longer than the TTL, the allowance for clock drift is larger.
    ///
    /// A renewal then extends the validity even if it does not extend the keys.
    is_shortened_by_wait: bool,
    blocker: RenewalBlocker,
    state: RenewalState,
    risk_reported: bool,
    next_try: CompactInstant,
}

impl RenewalSchedule {
    /// Creates the renewal schedule for a newly granted lease.
    ///
    /// The successful attempt began at `started`, after the client had waited for `waited`.
    /// `max_hold` limits the total hold time, counted from `started`.
    pub fn new(
        ttl: Ttl,
        started: Duration,
        waited: Duration,
        max_hold: Option<Duration>,
        drift: DriftFactor,
    ) -> Self {
        let is_shortened_by_wait = waited > ttl.as_duration();
        let first_after =
            if is_shortened_by_wait { EARLY_RENEWAL_DIVISOR } else { RENEWAL_DIVISOR };

        let mut hold_ends = max_hold.map(|hold| CompactInstant::at(started.saturating_add(hold)));
        if mutant!("max-hold-ignored") {
            hold_ends = None;
        }

        Self {
            ttl,
            hold_ends,
            started: CompactInstant::at(started),
            current_ttl: ttl,
            drift_ms: drift_ms(ttl, waited, drift),
            is_shortened_by_wait,
            blocker: RenewalBlocker::NoQuorum,
            state: RenewalState::Idle,
            risk_reported: false,
            next_try: CompactInstant::at(started + ttl.as_duration() / first_after),
        }
    }

    /// Returns the TTL that renewals normally request.
    ///
    /// A renewal requests less if the maximum hold time or the client's last keep-alive limits it.
    pub fn ttl(&self) -> Ttl {
        self.ttl
    }

    /// Returns the start time of the last successful grant or renewal.
    pub fn started(&self) -> Duration {
        self.started.since_beginning()
    }

    /// Returns the TTL that the last successful grant or renewal set.
    pub fn current_ttl(&self) -> Ttl {
        self.current_ttl
    }

    /// Returns the next action that is due at `now`.
    ///
    /// Call this repeatedly until it returns `None` or the lease is lost. `last_message` is the
    /// time of the client's last message.
    pub fn due(&mut self, now: Duration, last_message: Duration) -> Option<RenewalAction> {
        if now >= self.loss_time() {
            return Some(RenewalAction::Lost(self.blocker));
        }

        if !self.state.is_in_flight() && now >= self.next_try.since_beginning() {
            let ttl = if self.state.needs_check() {
                self.max_renewal_ttl(now, last_message)
            } else {
                self.useful_ttl(now, last_message)
            };
            match ttl {
                Ok(ttl) => {
                    self.state.start();
                    return Some(RenewalAction::Renew(ttl));
                }
                Err(blocker) => self.not_renewed(now, blocker),
            }
        }

        self.take_risk(now).map(RenewalAction::AtRisk)
    }

    /// Returns why the lease is at risk at `now`, at most once between renewals. Not offered to
    /// users.
    pub fn take_risk(&mut self, now: Duration) -> Option<RenewalBlocker> {
        if self.risk_reported || now < self.risk_time() {
            return None;
        }

        self.risk_reported = true;
        Some(self.blocker)
    }

    /// Returns the earliest time at which another action might be due.
    pub fn next(&self) -> Duration {
        let mut next = self.loss_time();
        if !self.state.is_in_flight() {
            next = next.min(self.next_try.since_beginning());
        }
        if self.risk_reported { next } else { next.min(self.risk_time()) }
    }

    /// Records a successful renewal that began at `started` and set the TTL `current_ttl`.
    pub fn renewed(&mut self, started: Duration, current_ttl: Ttl, drift: DriftFactor) {
        self.started = CompactInstant::at(started);
        self.current_ttl = current_ttl;
        self.drift_ms = drift_ms(current_ttl, Duration::ZERO, drift);
        self.is_shortened_by_wait = false;

        self.state = RenewalState::Idle;
        self.risk_reported = false;
        self.blocker = RenewalBlocker::NoQuorum;
        self.next_try = self.regular_renewal();
    }

    /// Returns the time of the first renewal attempt after the last successful grant or renewal.
    fn regular_renewal(&self) -> CompactInstant {
        CompactInstant::at(self.started() + self.period() / RENEWAL_DIVISOR)
    }

    /// Returns the TTL from which the renewal interval is computed: the shorter of the requested
    /// TTL and the one that the last renewal set.
    fn period(&self) -> Duration {
        self.ttl.min(self.current_ttl).as_duration()
    }

    /// Returns how much earlier than planned a lease with this TTL may be renewed.
    pub fn shared_tick_window(ttl: Ttl) -> Duration {
        ttl.as_duration() / SHARED_TICK_DIVISOR
    }

    /// Moves the next renewal forward to `now` if it is due soon. Returns whether it did.
    ///
    /// The renewal then shares the Redis calls of another lease's renewal. Retries are not moved.
    pub fn join_tick(&mut self, now: Duration, last_message: Duration) -> bool {
        if self.state.is_in_flight() || self.next_try != self.regular_renewal() {
            return false;
        }

        let is_due_soon =
            self.next_try.since_beginning() <= now + Self::shared_tick_window(self.ttl);
        if !is_due_soon || self.useful_ttl(now, last_message).is_err() {
            return false;
        }

        self.next_try = CompactInstant::at(now);
        true
    }

    /// Records a failed or skipped renewal, and schedules a retry.
    pub fn not_renewed(&mut self, now: Duration, blocker: RenewalBlocker) {
        self.state.abort();
        self.blocker = blocker;

        // A job must stop soon after the risk is reported, so notice a returning quorum quickly.
        let is_urgent = self.risk_reported && blocker == RenewalBlocker::NoQuorum;
        let divisor = if is_urgent || self.is_shortened_by_wait {
            EARLY_RENEWAL_DIVISOR
        } else {
            RETRY_DIVISOR
        };

        let mut delay = (self.period() / divisor).max(Duration::from_millis(1));
        if self.state.needs_check() {
            delay = delay.min(MAX_CHECK_RETRY_INTERVAL);
        }
        self.next_try = CompactInstant::at(now + delay);
    }

    /// Schedules a check no later than `at`.
    ///
    /// A check is a renewal that is sent even if it cannot extend the lease, because the nodes may
    /// have lost the key. A renewal that is already in flight counts as the check.
    pub fn request_check(&mut self, at: Duration) {
        self.state.request_check();
        self.next_try = self.next_try.min(CompactInstant::at(at));
    }

    /// Returns whether the lease has been reported as at risk since its last renewal.
    pub fn is_at_risk(&self) -> bool {
        self.risk_reported
    }

    /// Schedules an immediate renewal and discards any in flight. Used when another session takes
    /// over the lease.
    pub fn renew_now(&mut self, now: Duration) {
        self.state.abort();
        self.next_try = CompactInstant::at(now);
    }

    /// Starts a renewal that the client requested.
    ///
    /// If `ttl` is given, it becomes the lease's new TTL. Returns the TTL to renew with, or the
    /// reason why no renewal is allowed.
    pub fn request_renewal(
        &mut self,
        ttl: Option<Ttl>,
        now: Duration,
        last_message: Duration,
    ) -> Result<Ttl, RenewalBlocker> {
        let before = self.ttl;
        self.ttl = ttl.unwrap_or(before);

        let longest = self.max_renewal_ttl(now, last_message);
        match longest {
            Ok(_) => self.state.start(),
            Err(_) => self.ttl = before,
        }
        longest
    }

    /// Returns the TTL for a renewal now, or the reason why a renewal would not extend the lease.
    fn useful_ttl(&self, now: Duration, last_message: Duration) -> Result<Ttl, RenewalBlocker> {
        let end = if self.is_shortened_by_wait {
            self.ends()
        } else {
            self.started() + self.current_ttl.as_duration()
        };

        // The maximum hold time applies regardless of keep-alives.
        if self.hold_ends().is_some_and(|hold_ends| hold_ends <= end) {
            return Err(RenewalBlocker::MaxHold);
        }
        let ttl = self.max_renewal_ttl(now, last_message)?;

        // After a failed change to a shorter TTL, the loss would be due before any renewal gains
        // time.
        let end = end.min(self.started() + self.period());
        if now + ttl.as_duration() >= end + MIN_RENEWAL_GAIN {
            Ok(ttl)
        } else {
            let (_, blocker) = self.limit(last_message);
            Err(blocker)
        }
    }

    fn hold_ends(&self) -> Option<Duration> {
        self.hold_ends.map(CompactInstant::since_beginning)
    }

    fn max_renewal_ttl(
        &self,
        now: Duration,
        last_message: Duration,
    ) -> Result<Ttl, RenewalBlocker> {
        let (end, blocker) = self.limit(last_message);
        let left = end.saturating_sub(now).min(self.ttl.as_duration());

        // `left` is at most the TTL, so the cast cannot truncate.
        let ttl = Ttl::from_millis(left.as_millis() as u64, self.ttl).ok_or(blocker)?;
        debug_assert!(
            now + ttl.as_duration() <= last_message + self.ttl.as_duration(),
            "a lease ends within one TTL of the client's last message"
        );
        Ok(ttl)
    }

    /// Returns the latest time to which the lease may be renewed, and the reason for that limit.
    fn limit(&self, last_message: Duration) -> (Duration, RenewalBlocker) {
        let keep_alive_limit = last_message + self.ttl.as_duration();
        match self.hold_ends() {
            Some(end) if end < keep_alive_limit => (end, RenewalBlocker::MaxHold),
            _ => (keep_alive_limit, RenewalBlocker::NoKeepAlive),
        }
    }

    /// Returns the time at which the lease's validity ends, as last reported to the client.
    fn ends(&self) -> Duration {
        let validity_ms = self.current_ttl.as_millis().saturating_sub(self.drift_ms.into());
        self.started() + Duration::from_millis(validity_ms)
    }

    fn validity(&self) -> Duration {
        self.ends() - self.started()
    }

    /// Returns the time at which half of the validity has passed and the lease is at risk.
    fn risk_time(&self) -> Duration {
        self.ends() - self.validity() / 2
    }

    fn loss_time(&self) -> Duration {
        if mutant!("loss-is-reported-too-late") {
            return self.ends();
        }
        self.ends() - self.validity() / LOSS_MARGIN_DIVISOR
    }
}

/// Returns the milliseconds to subtract from a lease's validity to allow for clock drift.
///
/// The client measures the validity from the start of its wait, or from a message that is up to one
/// TTL old. The allowance also covers the drift during the longer of these two periods.
fn drift_ms(current_ttl: Ttl, waited: Duration, drift: DriftFactor) -> u32 {
    let ttl_ms = current_ttl.as_millis();
    let earlier_ms = ceil_millis(waited).max(ttl_ms);
    u32::try_from(drift.drift_ms(ttl_ms + earlier_ms)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use proptest::prelude::*;

    fn ttl(ms: u64) -> Ttl {
        Ttl::from_millis(ms, Ttl::LONGEST).unwrap()
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn schedule(max_hold: Option<Duration>) -> RenewalSchedule {
        RenewalSchedule::new(ttl(9_000), ms(1_000), ms(0), max_hold, DriftFactor::DEFAULT)
    }

    #[test]
    fn a_lease_is_renewed_after_a_third_of_its_ttl() {
        let mut lease = schedule(None);
        assert_eq!((lease.due(ms(3_999), ms(3_999)), lease.next()), (None, ms(4_000)));
        assert_eq!(lease.due(ms(4_000), ms(4_000)), Some(RenewalAction::Renew(ttl(9_000))));
        assert_eq!(lease.due(ms(4_001), ms(4_001)), None, "a renewal is in flight");
        lease.renewed(ms(4_000), ttl(9_000), DriftFactor::DEFAULT);
        assert_eq!(lease.next(), ms(7_000));
    }

    #[test]
    fn a_lease_at_risk_is_retried_sooner() {
        let mut lease = schedule(None);
        let now = ms(6_000);
        assert_matches!(lease.due(now, now), Some(RenewalAction::Renew(_)));
        assert_matches!(lease.due(now, now), Some(RenewalAction::AtRisk(_)));
        lease.not_renewed(now, RenewalBlocker::NoQuorum);
        assert_eq!(lease.next(), now + ms(180));
    }

    #[test]
    fn a_check_is_sent_although_it_cannot_extend_the_lease() {
        for (max_hold, last_message) in [(None, ms(1_000)), (Some(ms(9_000)), ms(2_000))] {
            let mut lease = schedule(max_hold);
            lease.request_check(ms(2_000));
            assert_eq!(lease.next(), ms(2_000));
            assert_eq!(lease.due(ms(2_000), last_message), Some(RenewalAction::Renew(ttl(8_000))));

            lease.renewed(ms(2_000), ttl(8_000), DriftFactor::DEFAULT);
            assert_eq!(lease.due(lease.next(), last_message), None, "one check is enough");
        }
    }

    #[test]
    fn a_check_neither_delays_nor_duplicates_a_renewal() {
        let mut lease = schedule(None);
        lease.request_check(ms(5_000));
        assert_eq!(lease.due(ms(4_000), ms(4_000)), Some(RenewalAction::Renew(ttl(9_000))));
        lease.request_check(ms(4_001));
        assert_eq!(lease.due(ms(4_001), ms(4_001)), None);
    }

    #[test]
    fn a_failed_check_of_a_long_lease_is_retried_after_a_second() {
        let mut lease =
            RenewalSchedule::new(ttl(300_000), ms(0), ms(0), None, DriftFactor::DEFAULT);
        lease.request_check(ms(1_000));
        for now in [1_000, 2_000, 3_000] {
            assert_eq!(lease.next(), ms(now));
            assert_eq!(lease.due(ms(now), ms(0)), Some(RenewalAction::Renew(ttl(300_000 - now))));
            lease.not_renewed(ms(now), RenewalBlocker::NoQuorum);
        }
    }

    #[test]
    fn only_a_useful_regular_renewal_that_is_due_soon_joins_a_tick() {
        let mut lease = schedule(None);
        assert!(!lease.join_tick(ms(3_249), ms(3_249)), "more than a twelfth of the TTL early");
        assert!(!lease.join_tick(ms(3_250), ms(1_000)), "no keep-alive since the grant");
        assert_eq!(lease.next(), ms(4_000));
        assert!(lease.join_tick(ms(3_250), ms(3_250)));
        assert_eq!(lease.due(ms(3_250), ms(3_250)), Some(RenewalAction::Renew(ttl(9_000))));
        assert!(!lease.join_tick(ms(3_900), ms(3_900)), "a renewal is in flight");
        lease.not_renewed(ms(3_900), RenewalBlocker::NoQuorum);
        assert!(!lease.join_tick(ms(4_600), ms(4_600)), "a retry");
    }

    /// After a wait of 40 minutes, a lease of 10 s is valid for only half of that. The risk and
    /// loss times follow the shorter validity.
    #[test]
    fn a_lease_is_renewed_early_after_a_long_wait() {
        let waited = Duration::from_mins(40);
        let mut lease =
            RenewalSchedule::new(ttl(10_000), ms(1_000), waited, None, DriftFactor::DEFAULT);
        // 10,000 - (ceil(2,410,000 * 0.002) + 10)
        assert_eq!((lease.ends(), lease.next()), (ms(1_000 + 5_170), ms(1_200)));
        assert_eq!(lease.due(ms(1_200), ms(1_200)), Some(RenewalAction::Renew(ttl(10_000))));
        lease.not_renewed(ms(1_250), RenewalBlocker::NoQuorum);
        assert_eq!(lease.next(), ms(1_450), "the retry is also early");
        assert_eq!(lease.due(ms(1_450), ms(1_450)), Some(RenewalAction::Renew(ttl(10_000))));
        assert_eq!(
            lease.due(ms(1_000 + 2_585), ms(3_000)),
            Some(RenewalAction::AtRisk(RenewalBlocker::NoQuorum))
        );
        assert_eq!(
            lease.due(ms(1_000 + 5_000), ms(6_000)),
            Some(RenewalAction::Lost(RenewalBlocker::NoQuorum))
        );
        lease.renewed(ms(1_200), ttl(10_000), DriftFactor::DEFAULT);
        assert_eq!(lease.ends(), ms(1_200 + 10_000 - 50));
    }

    #[test]
    fn a_renewal_that_fails_is_tried_again_until_the_lease_is_lost() {
        let mut lease = schedule(None);
        let mut actions = Vec::new();
        let mut now;
        while actions.last().is_none_or(|(_, due)| !matches!(due, RenewalAction::Lost(_))) {
            now = lease.next();
            while let Some(due) = lease.due(now, now) {
                actions.push((now, due));
                match due {
                    RenewalAction::Renew(_) => lease.not_renewed(now, RenewalBlocker::NoQuorum),
                    RenewalAction::AtRisk(_) => {}
                    RenewalAction::Lost(_) => break,
                }
            }
        }
        // 9,000 - (ceil(18,000 * 0.002) + 10)
        let (started, validity) = (1_000, 8_954);
        let renewals =
            actions.iter().filter(|(_, due)| matches!(due, RenewalAction::Renew(_))).count();
        // Three attempts are 750 ms apart. Those of the lease at risk are 180 ms apart.
        assert_eq!(renewals, 3 + 18, "{actions:?}");
        let others: Vec<_> = actions
            .into_iter()
            .filter(|(_, due)| !matches!(due, RenewalAction::Renew(_)))
            .collect();
        let at_risk = (ms(started + validity / 2), RenewalAction::AtRisk(RenewalBlocker::NoQuorum));
        assert_eq!(others[0], at_risk);
        assert_eq!(others[1].1, RenewalAction::Lost(RenewalBlocker::NoQuorum));
        assert!(others[1].0 < ms(started + validity) && others.len() == 2);
    }

    #[test]
    fn renewals_end_one_ttl_after_the_last_client_message() {
        let mut lease = schedule(None);
        // The last message is two seconds old, so the renewal is two seconds shorter.
        assert_eq!(lease.due(ms(4_000), ms(2_000)), Some(RenewalAction::Renew(ttl(7_000))));
        lease.renewed(ms(4_000), ttl(7_000), DriftFactor::DEFAULT);
        // Without a newer message, a renewal would not extend the lease.
        assert_eq!(lease.due(ms(7_000), ms(2_000)), None);
        assert_eq!(
            lease.due(ms(7_500), ms(2_000)),
            Some(RenewalAction::AtRisk(RenewalBlocker::NoKeepAlive))
        );
        assert_eq!(
            lease.due(ms(10_500), ms(2_000)),
            Some(RenewalAction::Lost(RenewalBlocker::NoKeepAlive))
        );
        assert_eq!(
            lease.due(ms(7_900), ms(7_900)),
            Some(RenewalAction::Renew(ttl(9_000))),
            "renewals resume after a new message"
        );
    }

    #[test]
    fn renewals_end_at_max_hold() {
        let mut lease = schedule(Some(ms(10_000)));
        assert_eq!(lease.due(ms(4_000), ms(4_000)), Some(RenewalAction::Renew(ttl(7_000))));
        lease.renewed(ms(4_000), ttl(7_000), DriftFactor::DEFAULT);
        assert_eq!(
            lease.due(ms(8_000), ms(8_000)),
            Some(RenewalAction::AtRisk(RenewalBlocker::MaxHold))
        );
        assert_eq!(
            lease.due(ms(10_900), ms(10_900)),
            Some(RenewalAction::Lost(RenewalBlocker::MaxHold))
        );
    }

    #[test]
    fn max_hold_takes_precedence_over_a_missing_keep_alive() {
        let mut lease = schedule(Some(ms(9_000)));
        assert_eq!(lease.due(ms(4_000), ms(900)), None);
        assert_eq!(
            lease.due(ms(9_990), ms(900)),
            Some(RenewalAction::Lost(RenewalBlocker::MaxHold))
        );
    }

    /// Covers limits that do not fall on a whole millisecond.
    /// Repeated 1 ms renewals up to such a limit would delay the `LOST` event.
    #[test]
    fn a_lease_is_renewed_once_up_to_its_limit_and_reported_lost_in_time() {
        for (max_hold, last_message) in [
            (Some(Duration::from_micros(10_000_700)), None),
            (None, Some(Duration::from_micros(1_999_300))),
        ] {
            let mut lease = schedule(max_hold);
            let (mut renewals, mut lost) = (0, None);
            while lost.is_none() {
                let now = lease.next() + Duration::from_micros(137);
                while let Some(due) = lease.due(now, last_message.unwrap_or(now)) {
                    match due {
                        RenewalAction::Renew(current_ttl) => {
                            renewals += 1;
                            lease.renewed(now, current_ttl, DriftFactor::DEFAULT);
                        }
                        RenewalAction::AtRisk(_) => {}
                        RenewalAction::Lost(_) => {
                            lost = Some(now);
                            break;
                        }
                    }
                }
            }
            assert!(renewals <= 3, "{renewals} renewals");
            let end = max_hold.map_or_else(
                || last_message.unwrap_or_default() + ms(9_000),
                |hold| ms(1_000) + hold,
            );
            assert!(
                lost.unwrap() + ms(500) < end,
                "the loss was reported only {:?} before the end",
                end - lost.unwrap()
            );
        }
    }

    #[test]
    fn compact_instants_are_exact_and_ordered() {
        for at in [
            Duration::ZERO,
            Duration::from_nanos(1),
            Duration::new(3_600, 999_999_999),
            Duration::from_secs(1 << 34),
        ] {
            assert_eq!(CompactInstant::at(at).since_beginning(), at);
            assert!(CompactInstant::at(at) < CompactInstant::at(at + Duration::from_nanos(1)));
        }
        assert!(
            CompactInstant::at(Duration::MAX).since_beginning()
                > Duration::from_hours(584 * 365 * 24)
        );
        assert_eq!((size_of::<Option<CompactInstant>>(), size_of::<RenewalSchedule>()), (8, 40));
    }

    #[test]
    fn a_requested_renewal_is_limited_by_the_new_ttl_and_max_hold() {
        let mut lease = schedule(None);
        assert_eq!(lease.request_renewal(Some(ttl(20_000)), ms(1_500), ms(1_400)), Ok(ttl(19_900)));
        assert_eq!(lease.ttl(), ttl(20_000));
        assert_eq!(
            schedule(Some(ms(9_000))).request_renewal(None, ms(9_995), ms(9_995)),
            Err(RenewalBlocker::MaxHold)
        );
    }

    #[test]
    fn a_shortened_lease_is_retried_before_it_ends() {
        let mut lease = schedule(None);
        lease.renewed(ms(4_000), ttl(600), DriftFactor::DEFAULT);
        assert_eq!(lease.due(ms(4_200), ms(4_200)), Some(RenewalAction::Renew(ttl(9_000))));
        lease.not_renewed(ms(4_210), RenewalBlocker::NoQuorum);
        assert_eq!(lease.due(ms(4_260), ms(4_260)), Some(RenewalAction::Renew(ttl(9_000))));
    }

    #[test]
    fn a_failed_change_to_a_shorter_ttl_is_retried() {
        let mut lease = schedule(None);
        assert_eq!(lease.request_renewal(Some(ttl(600)), ms(1_500), ms(1_500)), Ok(ttl(600)));
        lease.not_renewed(ms(2_200), RenewalBlocker::NoQuorum);
        assert_eq!(lease.due(ms(2_250), ms(2_250)), Some(RenewalAction::Renew(ttl(600))));
    }

    proptest! {
        /// Covers any sequence of renewal results and client messages.
        #[test]
        fn the_invariants_hold(
            ttl_ms in 10_u64..100_000, max_hold in proptest::option::of(10_u64..1_000_000),
            steps in proptest::collection::vec((0_u64..5_000, any::<bool>(), any::<bool>(), 0_u64..200), 1..200),
        ) {
            let mut lease = RenewalSchedule::new(ttl(ttl_ms), ms(0), ms(0), max_hold.map(ms), DriftFactor::DEFAULT);
            let (mut now, mut last_message, mut risks, mut renewed) = (ms(0), ms(0), 0, 0);
            'life: for (jitter_us, sends_message, succeeds, takes) in steps {
                now = lease.next().max(now) + Duration::from_micros(jitter_us.min(ttl_ms * 10));
                last_message = if sends_message { now } else { last_message };
                while let Some(due) = lease.due(now, last_message) {
                    match due {
                        RenewalAction::Renew(current_ttl) => {
                            prop_assert!(now + current_ttl.as_duration() <= last_message + ms(ttl_ms), "renewed beyond one TTL after the last message");
                            prop_assert!(max_hold.is_none_or(|hold| now + current_ttl.as_duration() <= ms(hold)), "renewed beyond max_hold");
                            let end = lease.ends();
                            if succeeds {
                                lease.renewed(now, current_ttl, DriftFactor::DEFAULT);
                                prop_assert!(lease.ends() >= end.saturating_sub(ms(1)) || lease.current_ttl < ttl(ttl_ms));
                                (risks, renewed) = (0, renewed + 1);
                            } else {
                                lease.not_renewed(now + ms(takes), RenewalBlocker::NoQuorum);
                            }
                        }
                        RenewalAction::AtRisk(_) => {
                            risks += 1;
                            prop_assert_eq!(risks, 1, "the risk was reported twice");
                        }
                        RenewalAction::Lost(_) => {
                            // A caller that polls on time learns of the loss before the validity
                            // ends.
                            prop_assert!(lease.loss_time() < lease.ends() || ttl_ms < 16);
                            break 'life;
                        }
                    }
                }
                prop_assert!(lease.next() > now, "the schedule would cause a busy loop");
            }
            prop_assert!(renewed < 1_000);
        }
    }
}
