//! The recent events of one lock, kept for troubleshooting.
//!
//! Each lock has its own bounded history, so a busy lock does not evict the events of others.
//! Consecutive refusals are merged, so that they do not evict the holder's events. Up to half of the
//! events are reserved for revocations and losses, which a busy lock would evict within seconds.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::fencing::Token;
use crate::lease::identity::lease_id;
use crate::lease::renewal_schedule::CompactInstant;
use crate::lease::{LockValue, OwnerLabel};

/// The type of an event in a lock's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockActivityKind {
    /// A caller acquired the lock.
    Granted,
    /// A caller acquired the lock in the same step in which the previous holder released it.
    HandedOver,
    /// This proxy took over a lease that was granted elsewhere.
    Adopted,
    /// The holder released the lease.
    Released,
    /// The lease was found to have ended, or could no longer be renewed.
    Lost,
    /// The lease reached the end of its TTL without a release or renewal, as the nodes confirmed.
    Expired,
    /// The lease is no longer renewed through this proxy, and its end is unknown.
    Unrenewed,
    /// An operator revoked the lease.
    Revoked,
    /// A caller's wait ended without the lock.
    Refused,
}

/// The holder or caller that a history event is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockEventSubject {
    /// The holder of the lease with this secret value.
    Lease(LockValue),
    /// A caller without a lease, identified by its owner label if it has one.
    Caller(Option<OwnerLabel>),
}

/// One event in a lock's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockActivity {
    /// The type of the event.
    pub kind: LockActivityKind,
    /// The time of the event.
    pub at: CompactInstant,
    /// The holder or caller that the event is about.
    pub subject: LockEventSubject,
    /// The fencing token, for a grant that has one.
    pub token: Option<Token>,
    /// How long the caller waited for the lock or held it, depending on the type of the event.
    pub lasted: Duration,
    /// An optional explanation, such as the reason for a loss.
    pub detail: Option<Arc<str>>,
    /// The number of consecutive occurrences that this entry represents.
    pub count: u32,
}

impl LockActivity {
    /// The shortest wait or hold time for which a grant or release is worth reporting.
    const NOTABLE_DURATION: Duration = Duration::from_secs(1);

    /// Returns whether the event is worth reporting.
    ///
    /// Two routine and very frequent events are not reported: a grant after a wait of less than a
    /// second, and the release of a lock that was held for less than a second.
    pub fn is_notable(&self) -> bool {
        let is_routine = matches!(
            self.kind,
            LockActivityKind::Granted | LockActivityKind::HandedOver | LockActivityKind::Released
        );
        !is_routine || self.lasted >= Self::NOTABLE_DURATION
    }

    /// Returns whether both events revoke one lease, by the same caller and for the same reason.
    fn is_same_revocation(&self, other: &Self) -> bool {
        // A revocation changes the lease's value, but not its ID.
        let revoked_lease = |event: &Self| match (event.kind, &event.subject) {
            (LockActivityKind::Revoked, LockEventSubject::Lease(value)) => {
                Some(lease_id(value.as_str().as_bytes()))
            }
            _ => None,
        };
        self.detail == other.detail
            && revoked_lease(self).is_some_and(|lease| revoked_lease(other) == Some(lease))
    }

    fn is_revocation_or_loss(&self) -> bool {
        matches!(self.kind, LockActivityKind::Revoked | LockActivityKind::Lost)
    }
}

/// The most recent events of one lock, in the order in which they were recorded.
#[derive(Clone, Debug)]
pub struct RecentLockEvents {
    events: VecDeque<LockActivity>,
    since: CompactInstant,
}

impl RecentLockEvents {
    /// The maximum number of events kept per lock.
    pub const MAX_EVENTS: usize = 16;

    /// Creates an empty event history that starts at the time `since`.
    pub fn since(since: CompactInstant) -> Self {
        Self { events: VecDeque::new(), since }
    }

    /// Records an event unless it is redundant. Merges consecutive refusals, and evicts an event if
    /// the history is full.
    pub fn add(&mut self, event: LockActivity) {
        if self.is_redundant(&event) {
            return;
        }

        if let Some(last) = self.events.back_mut()
            && last.kind == LockActivityKind::Refused
            && event.kind == LockActivityKind::Refused
        {
            *last = LockActivity { count: last.count.saturating_add(event.count), ..event };
            return;
        }

        if self.events.len() == Self::MAX_EVENTS
            && let Some(evicted) = self.evict()
        {
            self.since = self.since.max(evicted.at);
        }
        self.events.push_back(event);
    }

    /// Removes the oldest event that is not one of the latest revocations and losses.
    fn evict(&mut self) -> Option<LockActivity> {
        let is_reserved = LockActivity::is_revocation_or_loss;
        if !is_reserved(self.events.front()?)
            || self.events.iter().filter(|event| is_reserved(event)).count() > Self::MAX_EVENTS / 2
        {
            return self.events.pop_front();
        }

        let oldest_other = self.events.iter().position(|event| !is_reserved(event))?;
        self.events.remove(oldest_other)
    }

    /// Sets the detail of the latest event about the lease with this value.
    pub fn describe_last(&mut self, lease: &LockValue, detail: Arc<str>) {
        let who = LockEventSubject::Lease(lease.clone());
        if let Some(event) = self.events.iter_mut().rev().find(|event| event.subject == who) {
            event.detail = Some(detail);
        }
    }

    /// Returns whether the history already contains the information in this event.
    ///
    /// That is the case for the adoption of a lease that is already known here, for the loss of a
    /// lease whose end is already recorded, and for a repeated revocation.
    fn is_redundant(&self, event: &LockActivity) -> bool {
        let implied_by: &[LockActivityKind] = match event.kind {
            LockActivityKind::Adopted => &[
                LockActivityKind::Granted,
                LockActivityKind::HandedOver,
                LockActivityKind::Adopted,
            ],
            LockActivityKind::Lost => &[LockActivityKind::Released, LockActivityKind::Lost],
            LockActivityKind::Revoked => {
                return self.events.iter().any(|known| known.is_same_revocation(event));
            }
            _ => return false,
        };

        let mut newest_first = self.events.iter().rev();
        newest_first.any(|known| implied_by.contains(&known.kind) && known.subject == event.subject)
    }

    /// Returns the events in the order in which they were recorded.
    pub fn events(&self) -> impl Iterator<Item = &LockActivity> {
        self.events.iter()
    }

    /// Returns the start of the period that the history covers completely. Earlier events might be
    /// missing.
    pub fn complete_since(&self) -> CompactInstant {
        self.since
    }

    /// Returns the time of the latest event, or the start of the history if it is empty.
    pub fn newest(&self) -> CompactInstant {
        self.events.iter().map(|event| event.at).max().unwrap_or(self.since)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn event(kind: LockActivityKind, second: u64, lease: u128) -> LockActivity {
        let subject = match kind {
            LockActivityKind::Refused => LockEventSubject::Caller(OwnerLabel::new("ann").unwrap()),
            _ => LockEventSubject::Lease(LockValue::new(lease, None, None)),
        };
        let at = CompactInstant::at(Duration::from_secs(second));
        LockActivity {
            kind,
            at,
            subject,
            token: None,
            lasted: Duration::ZERO,
            detail: None,
            count: 1,
        }
    }

    fn past(events: &[(LockActivityKind, u128)]) -> RecentLockEvents {
        let mut past = RecentLockEvents::since(CompactInstant::at(Duration::ZERO));
        (1..)
            .zip(events)
            .for_each(|(second, (kind, lease))| past.add(event(*kind, second, *lease)));
        past
    }

    fn kinds(past: &RecentLockEvents) -> Vec<LockActivityKind> {
        past.events().map(|event| event.kind).collect()
    }

    #[test]
    fn refusals_do_not_evict_the_grant() {
        let mut all = vec![(LockActivityKind::Granted, 1)];
        all.extend([(LockActivityKind::Refused, 0); 500]);
        let past = past(&all);
        assert_eq!(kinds(&past), [LockActivityKind::Granted, LockActivityKind::Refused]);
        let last = past.events().last().unwrap();
        assert_eq!((last.count, last.at), (500, CompactInstant::at(Duration::from_secs(501))));
        assert_eq!(past.complete_since(), CompactInstant::at(Duration::ZERO));
    }

    #[test]
    fn half_of_the_events_are_reserved_for_revocations_and_losses() {
        use LockActivityKind::{Granted, Lost, Revoked};
        let after_100_grants = |losses: u128| {
            let mut all = vec![(Granted, 0), (Revoked, 0)];
            all.extend((1..=losses).map(|lease| (Lost, lease)));
            all.extend((100..200).map(|lease| (Granted, lease)));
            past(&all)
        };

        let few = after_100_grants(1);
        assert_eq!(kinds(&few), [[Revoked, Lost].as_slice(), &[Granted; 14]].concat());
        let last_evicted = CompactInstant::at(Duration::from_secs(103 - 14));
        assert_eq!(few.complete_since(), last_evicted);

        assert_eq!(kinds(&after_100_grants(30)), [[Lost; 8], [Granted; 8]].concat());
    }

    #[test]
    fn repeated_adoptions_and_losses_are_recorded_once() {
        use LockActivityKind::{Adopted, Expired, Granted, Lost, Released};
        let recorded = |events: &[(LockActivityKind, u128)]| kinds(&past(events));
        assert_eq!(
            recorded(&[(Granted, 1), (Adopted, 1), (Released, 1), (Lost, 1)]),
            [Granted, Released]
        );
        assert_eq!(recorded(&[(Adopted, 1), (Adopted, 1), (Lost, 1), (Lost, 1)]), [Adopted, Lost]);
        assert_eq!(
            recorded(&[(Granted, 1), (Lost, 2), (Adopted, 2)]),
            [Granted, Lost, Adopted],
            "these are two different leases"
        );
        assert_eq!(
            recorded(&[(Granted, 1), (Expired, 1), (Lost, 1)]),
            [Granted, Expired, Lost],
            "the holder detected the loss later"
        );
    }

    #[test]
    fn short_grants_and_releases_are_not_notable() {
        let with = |kind, ms| {
            LockActivity { lasted: Duration::from_millis(ms), ..event(kind, 1, 1) }.is_notable()
        };
        assert!(
            !with(LockActivityKind::Granted, 999)
                && !with(LockActivityKind::HandedOver, 0)
                && !with(LockActivityKind::Released, 999)
        );
        assert!(with(LockActivityKind::Granted, 1_000) && with(LockActivityKind::Released, 1_000));
        assert!(
            [
                LockActivityKind::Adopted,
                LockActivityKind::Lost,
                LockActivityKind::Expired,
                LockActivityKind::Revoked,
                LockActivityKind::Refused
            ]
            .into_iter()
            .all(|kind| with(kind, 0))
        );
    }

    proptest! {
        #[test]
        fn the_newest_events_are_kept_without_gaps(leases in 0_u128..60) {
            let all: Vec<LockActivity> = (1..).zip(0..leases).flat_map(|(second, lease)| {
                [event(LockActivityKind::Granted, 2 * second, lease), event(LockActivityKind::Released, 2 * second + 1, lease)]
            }).collect();
            let mut past = RecentLockEvents::since(CompactInstant::at(Duration::ZERO));
            all.iter().for_each(|event| past.add(event.clone()));
            let kept: Vec<&LockActivity> = past.events().collect();
            prop_assert_eq!(kept.len(), all.len().min(RecentLockEvents::MAX_EVENTS));
            let after: Vec<&LockActivity> = all.iter().filter(|event| event.at > past.complete_since()).collect();
            prop_assert_eq!(kept, after);
            prop_assert_eq!(past.newest(), all.last().map_or(past.complete_since(), |last| last.at));
        }
    }
}
