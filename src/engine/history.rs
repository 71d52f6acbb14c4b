//! What became of a lock of late, for people who ask what happened. Each name has events of its own, so that a lock which changes hands all the time
//! takes nothing from what is known of the others; and callers who wait in vain take nothing from what is known of its holder.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::fencing::Token;
use super::lease::{LockValue, Owner};
use super::schedule::Moment;

/// What happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A caller got the lock.
    Granted,
    /// The same, in one step with the release of the holder before.
    HandedOver,
    /// A lease that began elsewhere goes on here.
    Adopted,
    /// A lease was given back.
    Released,
    /// A lease was found to have ended, or could not be kept any longer.
    Lost,
    /// Nobody had given a lease back, or renewed it, when its time was over.
    Expired,
    /// A lease was taken away.
    Revoked,
    /// A caller waited, and went without the lock.
    Refused,
}

/// Of whom it is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Who {
    /// The holder of this lease. A secret.
    Lease(LockValue),
    /// A caller without one, by its label.
    Caller(Option<Owner>),
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// What happened.
    pub kind: Kind,
    /// When.
    pub at: Moment,
    /// To whom.
    pub who: Who,
    /// The token of a grant.
    pub token: Option<Token>,
    /// For how long: the wait that ended, or the time for which the lease had been held.
    pub lasted: Duration,
    /// Why, if there is something to say.
    pub detail: Option<Arc<str>>,
    /// How often in a row.
    pub count: u32,
}

impl Event {
    /// Held or waited for so long, there is something to tell of a lock.
    const LONG: Duration = Duration::from_secs(1);

    /// Whether it is more than a lock that was taken at once, and given back a moment later: of these there may be very many.
    pub fn is_of_note(&self) -> bool {
        let is_usual = matches!(self.kind, Kind::Granted | Kind::HandedOver | Kind::Released);
        !is_usual || self.lasted >= Self::LONG
    }
}

/// The newest events of one name, in the order in which they became known.
#[derive(Clone, Debug)]
pub struct Past {
    events: VecDeque<Event>,
    since: Moment,
}

impl Past {
    /// The most events of a name.
    pub const MOST: usize = 16;

    /// Of a name of which everything before `since` has been forgotten.
    pub fn since(since: Moment) -> Self {
        Self { events: VecDeque::new(), since }
    }

    /// Remembers an event, if it says anything new.
    pub fn add(&mut self, event: Event) {
        if self.is_known(&event) {
            return;
        }
        if let Some(last) = self.events.back_mut()
            && (last.kind, event.kind) == (Kind::Refused, Kind::Refused)
        {
            *last = Event { count: last.count.saturating_add(event.count), ..event };
            return;
        }
        if self.events.len() == Self::MOST {
            let gone = self.events.pop_front().map_or(self.since, |gone| gone.at);
            self.since = self.since.max(gone);
        }
        self.events.push_back(event);
    }

    /// Renewals say something of leases that are new here, and late releases of those whose end is not known.
    fn is_known(&self, event: &Event) -> bool {
        let known =
            |kinds: &[Kind]| self.events.iter().rev().any(|known| kinds.contains(&known.kind) && known.who == event.who);
        match event.kind {
            Kind::Adopted => known(&[Kind::Granted, Kind::HandedOver, Kind::Adopted]),
            Kind::Lost => known(&[Kind::Released, Kind::Lost]),
            _ => false,
        }
    }

    /// All of them.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.events.iter()
    }

    /// After that nothing is missing.
    pub fn complete_since(&self) -> Moment {
        self.since
    }

    /// When something last happened.
    pub fn newest(&self) -> Moment {
        self.events.iter().map(|event| event.at).max().unwrap_or(self.since)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn event(kind: Kind, second: u64, lease: u128) -> Event {
        let who = match kind {
            Kind::Refused => Who::Caller(Owner::new("ann").unwrap()),
            _ => Who::Lease(LockValue::new(lease, None, None)),
        };
        let at = Moment::at(Duration::from_secs(second));
        Event { kind, at, who, token: None, lasted: Duration::ZERO, detail: None, count: 1 }
    }

    fn past(events: &[(Kind, u128)]) -> Past {
        let mut past = Past::since(Moment::at(Duration::ZERO));
        (1..).zip(events).for_each(|(second, (kind, lease))| past.add(event(*kind, second, *lease)));
        past
    }

    fn kinds(past: &Past) -> Vec<Kind> {
        past.events().map(|event| event.kind).collect()
    }

    #[test]
    fn those_who_wait_in_vain_push_the_holder_out_of_no_memory() {
        let mut all = vec![(Kind::Granted, 1)];
        all.extend([(Kind::Refused, 0); 500]);
        let past = past(&all);
        assert_eq!(kinds(&past), [Kind::Granted, Kind::Refused]);
        let last = past.events().last().unwrap();
        assert_eq!((last.count, last.at), (500, Moment::at(Duration::from_secs(501))));
        assert_eq!(past.complete_since(), Moment::at(Duration::ZERO));
    }

    #[test]
    fn a_lease_comes_and_ends_once() {
        use Kind::{Adopted, Expired, Granted, Lost, Released};
        let told = |events: &[(Kind, u128)]| kinds(&past(events));
        assert_eq!(told(&[(Granted, 1), (Adopted, 1), (Released, 1), (Lost, 1)]), [Granted, Released]);
        assert_eq!(told(&[(Adopted, 1), (Adopted, 1), (Lost, 1), (Lost, 1)]), [Adopted, Lost]);
        assert_eq!(told(&[(Granted, 1), (Lost, 2), (Adopted, 2)]), [Granted, Lost, Adopted], "those are two");
        assert_eq!(told(&[(Granted, 1), (Expired, 1), (Lost, 1)]), [Granted, Expired, Lost], "its holder noticed later");
    }

    #[test]
    fn what_is_usual_is_told_from_what_is_not() {
        let with = |kind, ms| Event { lasted: Duration::from_millis(ms), ..event(kind, 1, 1) }.is_of_note();
        assert!(!with(Kind::Granted, 999) && !with(Kind::HandedOver, 0) && !with(Kind::Released, 999));
        assert!(with(Kind::Granted, 1_000) && with(Kind::Released, 1_000));
        assert!([Kind::Adopted, Kind::Lost, Kind::Expired, Kind::Revoked, Kind::Refused].into_iter().all(|kind| with(kind, 0)));
    }

    proptest! {
        #[test]
        fn the_newest_are_there_and_nothing_is_missing_among_them(leases in 0_u128..60) {
            let all: Vec<Event> = (1..).zip(0..leases).flat_map(|(second, lease)| {
                [event(Kind::Granted, 2 * second, lease), event(Kind::Released, 2 * second + 1, lease)]
            }).collect();
            let mut past = Past::since(Moment::at(Duration::ZERO));
            all.iter().for_each(|event| past.add(event.clone()));
            let kept: Vec<&Event> = past.events().collect();
            prop_assert_eq!(kept.len(), all.len().min(Past::MOST));
            let after: Vec<&Event> = all.iter().filter(|event| event.at > past.complete_since()).collect();
            prop_assert_eq!(kept, after);
            prop_assert_eq!(past.newest(), all.last().map_or(past.complete_since(), |last| last.at));
        }
    }
}
