//! The newest leases that this proxy has granted or renewed: their tokens, which nodes do not store, for people who ask who holds
//! a name; how often their lines had had them, so that others get their handovers; and for a moment that they are held, for those who
//! ask again and again. Never used to grant, bounded, and forgotten with the lease.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use lru::LruCache;
use rustc_hash::FxBuildHasher;
use tokio::time::Instant;

use crate::engine::fencing::Token;
use crate::engine::lease::{LockName, LockValue, Mode};

use super::about::About;
use super::lock_id::LockId;

/// The most leases that are remembered: less than a megabyte. Lines and hints need those of the last moments only.
const MAX_ENTRIES: NonZeroUsize = NonZeroUsize::new(4_096).expect("is not 0");

/// For so long after a look at the nodes a caller that tries the lock is told what it showed.
const HINT: Duration = Duration::from_millis(20);

/// Most locks are given back before that.
const OLD: Duration = Duration::from_secs(1);

/// In the order in which they were noted, which no look changes. A hash without a secret lets every run of a simulation be
/// repeated; a caller that makes names collide can make others search through so many of them at most.
type Entries = LruCache<LockName, Entry, FxBuildHasher>;

pub(super) struct Ledger(Mutex<Entries>);

struct Entry {
    value: LockValue,
    token: Option<Token>,
    ends: Instant,
    /// When the nodes were last known to hold it.
    seen: Instant,
    /// How often in a row the lock was handed over within its line until then.
    handovers: u32,
    granted_at: SystemTime,
    /// What its holder says of itself, until that has been told; only of leases that were granted here.
    about: Option<Arc<About>>,
}

/// A lease that nobody has given back here.
pub(super) struct Ended {
    /// Of which lock.
    pub name: LockName,
    /// A secret.
    pub value: LockValue,
    /// If it is known.
    pub token: Option<Token>,
    /// By the wall clock of the proxy that did it.
    pub granted_at: SystemTime,
    /// When its time was over.
    pub at: Instant,
}

impl Entry {
    fn ended(self, name: LockName) -> Ended {
        Ended { name, value: self.value, token: self.token, granted_at: self.granted_at, at: self.ends }
    }
}

impl Default for Ledger {
    fn default() -> Self {
        // Bounded from the beginning it would have the memory for all of them at once.
        let mut entries = Entries::unbounded_with_hasher(FxBuildHasher);
        entries.resize(MAX_ENTRIES);
        Self(Mutex::new(entries))
    }
}

impl Ledger {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A lease was `seen` on a quorum, and is known to last until `ends`. It came after so many `handovers` of its line. If there are
    /// too many, the one that was noted before all others is forgotten. Returns the one that had the lock before, if nobody gave it back here.
    pub(super) fn note(
        &self,
        id: &LockId,
        seen: Instant,
        ends: Instant,
        handovers: u32,
        about: Option<Arc<About>>,
    ) -> Option<Ended> {
        let mut entries = self.entries();
        // What a holder says of its lock id is its own word: others are told what was granted, if that is remembered.
        let granted = entries.peek(&id.name).filter(|entry| entry.value == id.value).map(|entry| entry.token);
        let (value, token) = (id.value.clone(), granted.unwrap_or(id.token));
        let entry = Entry { value, token, ends, seen, handovers, granted_at: id.granted_at, about };
        let before = entries.put(id.name.clone(), entry).filter(|before| before.value != id.value);
        before.map(|before| before.ended(id.name.clone()))
    }

    /// Leases that are [`OLD`] now and of which nothing was told; for how long each lasts still.
    pub(super) fn untold(&self, now: Instant) -> Vec<(LockId, Arc<About>, Duration)> {
        let mut entries = self.entries();
        let old = entries.iter_mut().filter(|(_, entry)| entry.about.is_some() && now - entry.seen >= OLD);
        let told = |(name, entry): (&LockName, &mut Entry)| {
            let (value, about) = (entry.value.clone(), entry.about.take()?);
            let id = LockId {
                name: name.clone(),
                mode: Mode::Alone,
                value,
                token: None,
                granted_at: entry.granted_at,
                bundle: None,
            };
            Some((id, about, entry.ends.saturating_duration_since(now)))
        };
        old.filter_map(told).collect()
    }

    /// How often in a row the lock was handed over until this lease, if it is remembered.
    pub(super) fn handovers(&self, id: &LockId) -> Option<u32> {
        let entries = self.entries();
        entries.peek(&id.name).filter(|entry| entry.value == id.value).map(|entry| entry.handovers)
    }

    /// The nodes were asked for a name; whether a quorum of them holds a value.
    pub(super) fn saw(&self, name: &LockName, seen: Instant, holds: impl FnOnce(&[u8]) -> bool) {
        if let Some(entry) = self.entries().peek_mut(name)
            && holds(entry.value.as_str().as_bytes())
        {
            entry.seen = entry.seen.max(seen);
        }
    }

    /// Whether any lease of a name is remembered.
    pub(super) fn knows(&self, name: &LockName) -> bool {
        self.entries().contains(name)
    }

    /// The lease of a name that the nodes were seen to hold a moment ago, and its end.
    pub(super) fn hint(&self, name: &LockName, now: Instant) -> Option<(LockValue, Instant)> {
        let entries = self.entries();
        let entry = entries.peek(name).filter(|entry| now < entry.ends && now - entry.seen <= HINT)?;
        Some((entry.value.clone(), entry.ends))
    }

    /// A lease has ended.
    pub(super) fn forget(&self, id: &LockId) {
        let mut entries = self.entries();
        if entries.peek(&id.name).is_some_and(|entry| entry.value == id.value) {
            entries.pop(&id.name);
        }
    }

    /// The token of the lease that stores `value` under `name`.
    pub(super) fn token(&self, name: &LockName, value: &[u8]) -> Option<Token> {
        let entries = self.entries();
        let entry = entries.peek(name).filter(|entry| entry.value.as_str().as_bytes() == value)?;
        entry.token
    }

    /// A look at each: there are so few that no caller waits for long meanwhile. Returns those whose time is over.
    pub(super) fn forget_expired(&self, now: Instant) -> Vec<Ended> {
        let mut entries = self.entries();
        let over: Vec<LockName> = entries.iter().filter(|(_, entry)| entry.ends <= now).map(|(name, _)| name.clone()).collect();
        over.into_iter().filter_map(|name| Some(entries.pop(&name)?.ended(name))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::UNIX_EPOCH;

    fn id(name: &str, nonce: u128, token: u64) -> LockId {
        LockId {
            name: LockName::new(name).unwrap(),
            mode: crate::engine::lease::Mode::Alone,
            value: LockValue::new(nonce, None, None),
            token: Token::new(token),
            granted_at: UNIX_EPOCH,
            bundle: None,
        }
    }

    #[test]
    fn only_the_lease_that_is_stored_has_its_token_and_nothing_stays() {
        let (ledger, now) = (Ledger::default(), Instant::now());
        let (old, new) = (id("a", 1, 7), id("a", 2, 8));
        ledger.note(&old, now, now, 0, None);
        let before = ledger.note(&new, now, now + Duration::from_secs(1), 3, None).unwrap();
        assert!(before.value == old.value && before.at == now, "nobody gave it back");
        assert!(ledger.note(&new, now, now + Duration::from_secs(1), 3, None).is_none(), "it was renewed");
        assert_eq!([ledger.handovers(&old), ledger.handovers(&new)], [None, Some(3)]);
        assert_eq!(ledger.token(&new.name, new.value.as_str().as_bytes()), Token::new(8));
        assert_eq!(ledger.token(&old.name, old.value.as_str().as_bytes()), None);
        ledger.forget(&old);
        assert!(ledger.token(&new.name, new.value.as_str().as_bytes()).is_some(), "not its own entry");
        let over = ledger.forget_expired(now + Duration::from_secs(1));
        assert!(over.len() == 1 && over[0].value == new.value && ledger.entries().is_empty());
    }

    #[test]
    fn a_holder_can_not_have_others_told_another_token() {
        let (ledger, now) = (Ledger::default(), Instant::now());
        let (granted, forged) = (id("a", 1, 7), id("a", 1, 1 << 52));
        [&granted, &forged].into_iter().for_each(|id| drop(ledger.note(id, now, now + Duration::from_secs(1), 0, None)));
        assert_eq!(ledger.token(&granted.name, granted.value.as_str().as_bytes()), Token::new(7));
    }

    #[test]
    fn a_hint_is_for_a_moment_after_a_look_and_not_for_what_was_given_back() {
        let (ledger, now) = (Ledger::default(), Instant::now());
        let (lease, ms) = (id("a", 1, 7), Duration::from_millis);
        ledger.note(&lease, now, now + ms(1_000), 0, None);
        let hinted = |at| ledger.hint(&lease.name, at).is_some();
        assert!(hinted(now) && hinted(now + HINT) && !hinted(now + HINT + ms(1)));
        ledger.saw(&lease.name, now + ms(50), |value| value != lease.value.as_str().as_bytes());
        assert!(!hinted(now + ms(60)), "they hold something else");
        ledger.saw(&lease.name, now + ms(50), |value| value == lease.value.as_str().as_bytes());
        assert!(hinted(now + ms(60)));
        ledger.saw(&lease.name, now + ms(999), |_| true);
        assert!(hinted(now + ms(999)) && !hinted(now + ms(1_000)), "nothing is left of it");
        ledger.forget(&lease);
        assert!(!hinted(now + ms(60)));
    }

    #[test]
    fn only_the_newest_are_remembered_whatever_was_looked_at() {
        let (ledger, now) = (Ledger::default(), Instant::now());
        let (bound, ends) = (MAX_ENTRIES.get(), now + Duration::from_secs(1));
        let leases: Vec<LockId> = (0..bound + 3).map(|n| id(&n.to_string(), n as u128, n as u64 + 1)).collect();
        let is_remembered = |lease: &LockId| {
            let token = ledger.token(&lease.name, lease.value.as_str().as_bytes());
            assert!(token.is_none() || token == lease.token);
            token.is_some()
        };
        leases[..bound].iter().for_each(|lease| drop(ledger.note(lease, now, ends, 0, None)));
        assert!(leases[..bound].iter().all(is_remembered), "so many have room");
        // The first is renewed; the second is only looked at, in all ways.
        ledger.note(&leases[0], now, ends, 0, None);
        ledger.saw(&leases[1].name, now, |_| true);
        assert!(ledger.hint(&leases[1].name, now).is_some() && ledger.handovers(&leases[1]) == Some(0));
        leases[bound..].iter().for_each(|lease| drop(ledger.note(lease, now, ends, 0, None)));
        let forgotten: Vec<usize> = (0..leases.len()).filter(|n| !is_remembered(&leases[*n])).collect();
        assert_eq!(forgotten, [1, 2, 3]);
        assert_eq!(ledger.entries().len(), bound);
    }

    #[test]
    fn what_has_not_expired_stays_in_its_order() {
        let (ledger, now) = (Ledger::default(), Instant::now());
        let leases: Vec<LockId> = (0..6).map(|n| id(&n.to_string(), n, 1)).collect();
        for (n, lease) in (0..).zip(&leases) {
            ledger.note(lease, now, now + Duration::from_secs(if n % 2 == 0 { 1 } else { 9 }), 0, None);
        }
        ledger.forget_expired(now + Duration::from_secs(1));
        let left: Vec<LockName> = ledger.entries().iter().map(|(name, _)| name.clone()).collect();
        assert_eq!(left, [5, 3, 1].map(|n: usize| leases[n].name.clone()), "newest first");
    }
}
