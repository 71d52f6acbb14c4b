//! The lines of those who wait for a lock at one proxy (protocol section 5): first in, first out, one for each name that
//! has waiters, and none for any other.
//!
//! Those who want to share a lock have their turn together: if the head of the line does, so do all behind it up to the first one who wants the lock
//! alone (kinds.md, section 2).
//!
//! A line is soft state: it says who may try next, never who holds a lock. Losing it loses places, nothing else.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::lease::{LockName, Mode};
use super::spares::Spares;

/// A waiter. Rises, so that it tells who came first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// This line takes no more waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full {
    /// Its bound.
    pub waiters: usize,
    /// How long the last of them may have to wait, if that can be told.
    pub expected: Option<Duration>,
}

/// Who gets a lock that is released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next<W> {
    /// The lock can be handed over to the head of the line, who counts as trying from now on.
    Heir(W),
    /// The head has an attempt under way, which may still get the lock or not: it has to look again after that.
    Trying(W),
    /// The lock was handed over in this line often enough: the head tries again after a pause, in which others have theirs.
    Yields(W),
    /// Those whose turn it is want to share it: each tries for itself.
    Sharers(Vec<W>),
    /// There is no waiter for it.
    Empty,
}

/// The weight of the newest hold time in the mean: of about the last eight.
const NEWEST: u32 = 8;

/// So many at the most share a turn: what they send arrives at once.
const SHARERS_AT_ONCE: usize = 64;

/// Somebody in a line.
#[derive(Debug)]
pub struct InLine<W> {
    ticket: Ticket,
    /// What wakes it.
    pub wakes: W,
    mode: Mode,
    /// One of so many will do; 1: a plain lock.
    slots: u32,
    /// It has an attempt under way. Those who share have as many as they like.
    trying: bool,
}

/// One name's.
#[derive(Debug)]
struct Line<W, N> {
    queue: VecDeque<InLine<W>>,
    /// When the lock last went to a waiter of this line, and the hold time: a moving mean.
    last_grant: Option<Duration>,
    hold: Option<Duration>,
    news: Option<N>,
}

/// All lines of a proxy. `W` is what wakes a waiter, `N` what the head of a line has learnt of the lock.
#[derive(Debug)]
pub struct Lines<W, N> {
    /// The most in each.
    longest: usize,
    lines: HashMap<LockName, Line<W, N>>,
    waiting: usize,
    next: u64,
    spares: Spares,
}

impl<W: Clone, N: Clone> Lines<W, N> {
    /// It is empty.
    pub fn new(longest: usize) -> Self {
        Self { longest, lines: HashMap::new(), waiting: 0, next: 0, spares: Spares::default() }
    }

    /// Takes the place at the end of the line, for one of so many slots. The first one there may try at once.
    pub fn join(&mut self, name: &LockName, wakes: W, mode: Mode, slots: u32) -> Result<Ticket, Full> {
        if self.len(name) >= self.longest {
            return Err(Full { waiters: self.longest, expected: self.expected(name, self.longest) });
        }
        let ticket = Ticket(self.next);
        self.next += 1;
        self.waiting += 1;
        let line = self.lines.entry(name.clone());
        let line = line.or_insert_with(|| Line { queue: VecDeque::new(), last_grant: None, hold: None, news: None });
        line.queue.push_back(InLine { ticket, wakes, mode, slots, trying: false });
        Ok(ticket)
    }

    /// Leaves the line, from wherever in it. Returns those who have to be woken: the new head, if the head left, and whose turn it is now besides.
    pub fn leave(&mut self, name: &LockName, ticket: Ticket) -> (Option<W>, Vec<W>) {
        let none = || (None, Vec::new());
        let Some(line) = self.lines.get_mut(name) else { return none() };
        let Some(place) = line.place(ticket) else { return none() };
        let had_a_turn = line.turns();
        let was_trying = line.queue.remove(place).is_some_and(|waiter| waiter.trying);
        self.waiting -= 1;
        if line.queue.is_empty() {
            self.lines.remove(name);
            // After many names with a waiter each the room is given back.
            if self.lines.capacity() > 4 * self.lines.len().max(256) {
                self.lines.shrink_to(2 * self.lines.len());
            }
            return none();
        }
        let had_a_turn = had_a_turn - usize::from(place < had_a_turn);
        let others = line.queue.iter().take(line.turns()).skip(had_a_turn.max(usize::from(place == 0)));
        let others = others.map(|waiter| waiter.wakes.clone()).collect();
        if place > 0 {
            return (None, others);
        }
        // What its last try would have told is not known.
        if was_trying {
            line.news = None;
        }
        (line.queue.front().map(|head| head.wakes.clone()), others)
    }

    /// Somebody in the line got the lock; `news` of it for those behind. `now` on any clock that does not go back.
    pub fn on_grant(&mut self, name: &LockName, ticket: Ticket, news: Option<N>, now: Duration) {
        let Some(line) = self.lines.get_mut(name) else { return };
        if let Some(last) = line.last_grant.replace(now) {
            let took = now.saturating_sub(last);
            line.hold = Some(line.hold.map_or(took, |mean| (mean * (NEWEST - 1) + took) / NEWEST));
        }
        line.has_tried(ticket, news);
    }

    /// A waiter begins an attempt. `false`: it has one, because something is being handed over to it.
    pub fn on_try(&mut self, name: &LockName, ticket: Ticket) -> bool {
        let Some(line) = self.lines.get_mut(name) else { return false };
        // Nothing is handed over to those who share.
        line.shares() || line.waiter(ticket).is_some_and(|waiter| !std::mem::replace(&mut waiter.trying, true))
    }

    /// It tried in vain. A waiter of this line may have the lock instead.
    pub fn on_failure(&mut self, name: &LockName, ticket: Ticket, news: Option<N>) {
        if let Some(line) = self.lines.get_mut(name) {
            line.has_tried(ticket, news);
        }
    }

    /// The lock, or a slot of the semaphore `name`, is being released through this proxy. `has_had_enough`: it was handed over in this line many
    /// times in a row, and others get theirs.
    pub fn on_release(&mut self, name: &LockName, slot: u32, has_had_enough: bool) -> Next<W> {
        let next = match self.lines.get_mut(name) {
            Some(line) => line.on_release(slot, has_had_enough),
            None => Next::Empty,
        };
        if matches!(next, Next::Empty | Next::Trying(_)) {
            self.spares.put(name, slot);
        }
        next
    }

    /// A slot that was given back when nobody wanted it, for a caller who is not in line and wants one of so many.
    pub fn take_spare(&mut self, name: &LockName, slots: u32) -> Option<u32> {
        self.spares.take(name, slots)
    }

    /// The same for a waiter, wherever it stands, who begins an attempt with it.
    pub fn try_spare(&mut self, name: &LockName, ticket: Ticket) -> Option<u32> {
        let waiter = self.lines.get_mut(name)?.waiter(ticket).filter(|waiter| waiter.slots > 1 && !waiter.trying)?;
        let slot = self.spares.take(name, waiter.slots)?;
        waiter.trying = true;
        Some(slot)
    }

    /// The lock may be free, for another reason: the head, who has to look again.
    pub fn on_freed(&mut self, name: &LockName) -> Option<W> {
        let line = self.lines.get_mut(name)?;
        line.news = None;
        line.queue.front().map(|head| head.wakes.clone())
    }

    /// Whose turn it is together with the head's.
    pub fn companions(&self, name: &LockName) -> Vec<W> {
        let Some(line) = self.lines.get(name) else { return Vec::new() };
        line.queue.iter().take(line.turns()).skip(1).map(|waiter| waiter.wakes.clone()).collect()
    }

    /// Whether it is the turn of a waiter.
    pub fn has_turn(&self, name: &LockName, ticket: Ticket) -> bool {
        let line = self.lines.get(name);
        // One who has left is before all who wait.
        line.is_none_or(|line| line.place(ticket).is_none_or(|place| place < line.turns()))
    }

    /// The head of a line.
    pub fn head(&self, name: &LockName) -> Option<W> {
        self.lines.get(name)?.queue.front().map(|head| head.wakes.clone())
    }

    /// What the head has learnt last, if nothing has happened since.
    pub fn news(&self, name: &LockName) -> Option<N> {
        self.lines.get(name)?.news.clone()
    }

    /// How many are before a waiter; 0: it is the head. `None` if it does not wait.
    pub fn place(&self, name: &LockName, ticket: Ticket) -> Option<usize> {
        self.lines.get(name)?.place(ticket)
    }

    /// How long a waiter with so many before it may have to wait, if some have had the lock.
    pub fn expected(&self, name: &LockName, before: usize) -> Option<Duration> {
        let hold = self.lines.get(name)?.hold?;
        Some(hold.saturating_mul(u32::try_from(before).unwrap_or(u32::MAX).saturating_add(1)))
    }

    /// All lines, with whoever waits longest first.
    pub fn all(&self) -> impl Iterator<Item = (&LockName, &VecDeque<InLine<W>>)> {
        self.lines.iter().map(|(name, line)| (name, &line.queue))
    }

    /// Whether nobody waits for anything, and no semaphore is in use.
    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.spares.is_empty()
    }

    /// How many wait for a name.
    pub fn len(&self, name: &LockName) -> usize {
        self.lines.get(name).map_or(0, |line| line.queue.len())
    }
}

impl<W: Clone, N> Line<W, N> {
    fn on_release(&mut self, slot: u32, has_had_enough: bool) -> Next<W> {
        self.news = None;
        if slot == 0 && self.shares() {
            return Next::Sharers(self.queue.iter().take(self.turns()).map(|waiter| waiter.wakes.clone()).collect());
        }
        let Some(heir) = self.heir(slot) else { return Next::Empty };
        let wakes = heir.wakes.clone();
        // A lock goes from hand to hand alone: who wants to share it tries for itself, when it has its turn.
        if heir.trying || heir.mode == Mode::Shared {
            return Next::Trying(wakes);
        }
        if has_had_enough {
            return Next::Yields(wakes);
        }
        heir.trying = true;
        Next::Heir(wakes)
    }

    /// Who gets a slot, of those who may have it: the first one, or the first without an attempt under way, which may get another slot. Nobody
    /// overtakes one who wants this slot and no other.
    fn heir(&mut self, slot: u32) -> Option<&mut InLine<W>> {
        if mutant!("handover-to-the-last-in-line") {
            return self.queue.back_mut();
        }
        let may_have = |waiter: &InLine<W>| slot < waiter.slots || mutant!("handover-beyond-the-slots");
        let first = self.queue.iter().position(may_have)?;
        let mut others = self.queue.iter().enumerate().skip(first).filter(|(_, waiter)| may_have(waiter));
        let heir = others.find(|(_, waiter)| !waiter.trying || waiter.slots == 1);
        let place = heir.map_or(first, |(place, _)| place);
        self.queue.get_mut(place)
    }
}

impl<W, N> Line<W, N> {
    fn place(&self, ticket: Ticket) -> Option<usize> {
        // In the order of their tickets.
        self.queue.binary_search_by_key(&ticket, |waiter| waiter.ticket).ok()
    }

    fn waiter(&mut self, ticket: Ticket) -> Option<&mut InLine<W>> {
        let place = self.place(ticket)?;
        self.queue.get_mut(place)
    }

    fn has_tried(&mut self, ticket: Ticket, news: Option<N>) {
        self.news = news;
        self.waiter(ticket).into_iter().for_each(|waiter| waiter.trying = false);
    }

    /// Whether the head wants to share the lock.
    fn shares(&self) -> bool {
        self.queue.front().is_some_and(|head| head.mode == Mode::Shared)
    }

    /// How many have their turn now.
    fn turns(&self) -> usize {
        let sharers = self.queue.iter().take(SHARERS_AT_ONCE).take_while(|waiter| waiter.mode == Mode::Shared);
        // Most lines have none.
        if self.shares() { sharers.count() } else { self.queue.len().min(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LONGEST: usize = 3;

    impl<W, N> Lines<W, N> {
        fn is_empty(&self) -> bool {
            self.waiting == 0 && self.lines.is_empty()
        }
    }

    /// Has to be woken.
    fn nobody<W>() -> (Option<W>, Vec<W>) {
        (None, Vec::new())
    }

    fn name(text: &str) -> LockName {
        LockName::new(text).unwrap()
    }

    #[test]
    fn the_first_one_is_the_head_and_the_next_one_follows() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let a = name("a");
        let [first, second, third] = [1, 2, 3].map(|who| lines.join(&a, who, Mode::Alone, 1).unwrap());
        assert_eq!([first, second, third].map(|ticket| lines.place(&a, ticket)), [Some(0), Some(1), Some(2)]);
        assert_eq!(lines.leave(&a, second), nobody(), "there is no new head");
        assert_eq!(lines.leave(&a, second), nobody(), "it has left before");
        assert_eq!(lines.leave(&a, first), (Some(3), vec![]));
        assert_eq!(lines.place(&a, third), Some(0));
        assert_eq!(lines.leave(&a, third), nobody());
        assert!(lines.is_empty());
    }

    #[test]
    fn lines_are_bounded() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let [a, b] = ["a", "b"].map(name);
        (0..3).for_each(|who| assert!(lines.join(&a, who, Mode::Alone, 1).is_ok()));
        assert_eq!(lines.join(&a, 9, Mode::Alone, 1), Err(Full { waiters: 3, expected: None }));
        (0..2).for_each(|who| assert!(lines.join(&b, who, Mode::Alone, 1).is_ok()));
        assert_eq!((lines.len(&a), lines.len(&b), lines.waiting), (3, 2, 5));
    }

    #[test]
    fn news_last_until_something_happens() {
        let mut lines = Lines::new(LONGEST);
        let a = name("a");
        let [first, second] = [1, 2].map(|who| lines.join(&a, who, Mode::Alone, 1).unwrap());
        assert_eq!(lines.news(&a), None);
        lines.on_failure(&a, first, Some("held"));
        assert_eq!(lines.news(&a), Some("held"));
        assert_eq!(lines.on_release(&a, 0, false), Next::Heir(1));
        assert_eq!(lines.news(&a), None);
        lines.on_grant(&a, first, Some("ours"), Duration::ZERO);
        assert_eq!(lines.leave(&a, first), (Some(2), vec![]));
        assert_eq!(lines.news(&a), Some("ours"), "for the new head");
        assert_eq!(lines.on_freed(&a), Some(2));
        assert_eq!(lines.news(&a), None);
        lines.on_failure(&a, second, None);
        assert_eq!(lines.news(&a), None);
        assert_eq!(lines.on_release(&name("b"), 0, false), Next::Empty);
    }

    #[test]
    fn a_line_that_has_had_enough_lets_the_lock_go() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let a = name("a");
        let head = lines.join(&a, 1, Mode::Alone, 1).unwrap();
        assert_eq!(lines.on_release(&a, 0, true), Next::Yields(1));
        assert!(lines.on_try(&a, head), "it has to try");
        assert_eq!(lines.on_release(&a, 0, true), Next::Trying(1));
    }

    #[test]
    fn a_head_that_leaves_while_it_tries_leaves_no_news() {
        let mut lines = Lines::new(LONGEST);
        let a = name("a");
        let [first, second, _] = [1, 2, 3].map(|who| lines.join(&a, who, Mode::Alone, 1).unwrap());
        lines.on_failure(&a, first, Some("held"));
        assert!(lines.on_try(&a, first));
        lines.leave(&a, first);
        assert_eq!(lines.news(&a), None);
        lines.on_grant(&a, second, Some("ours"), Duration::ZERO);
        lines.leave(&a, second);
        assert_eq!(lines.news(&a), Some("ours"));
    }

    #[test]
    fn a_slot_goes_to_the_first_who_may_have_it_and_has_no_other_under_way() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let a = name("a");
        let [two, three, _] = [2, 3, 1].map(|slots| lines.join(&a, slots, Mode::Alone, slots).unwrap());
        assert_eq!(lines.on_release(&a, 3, false), Next::Empty, "nobody asked for so many");
        assert_eq!(lines.on_release(&a, 2, false), Next::Heir(3));
        assert_eq!([1, 1].map(|slot| lines.on_release(&a, slot, false)), [Next::Heir(2), Next::Trying(2)]);
        assert_eq!([0, 0].map(|slot| lines.on_release(&a, slot, false)), [Next::Heir(1), Next::Trying(1)]);
        lines.on_failure(&a, two, None);
        lines.on_grant(&a, three, None, Duration::ZERO);
        assert_eq!(lines.on_release(&a, 1, true), Next::Yields(2));
    }

    #[test]
    fn who_wants_to_share_a_lock_is_handed_none_behind_one_who_takes_any_slot() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let a = name("a");
        let head = lines.join(&a, 1, Mode::Alone, 2).unwrap();
        lines.join(&a, 2, Mode::Shared, 1).unwrap();
        assert!(lines.on_try(&a, head));
        assert_eq!(lines.on_release(&a, 0, false), Next::Trying(2));
    }

    /// Else many who come at once for a semaphore with room would go in one after the other.
    #[test]
    fn a_slot_that_nobody_wanted_is_tried_by_whoever_comes_next() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let a = name("a");
        assert_eq!(lines.take_spare(&a, 3), None, "from now on it is known as a semaphore");
        [1, 2].into_iter().for_each(|slot| assert_eq!(lines.on_release(&a, slot, false), Next::Empty));
        let [first, second, plain] = [3, 3, 1].map(|slots| lines.join(&a, slots, Mode::Alone, slots).unwrap());
        assert_eq!([second, first, first, plain].map(|who| lines.try_spare(&a, who)), [Some(1), Some(2), None, None]);
        assert!(!lines.on_try(&a, second), "it has an attempt under way");
        assert_eq!(lines.on_release(&a, 2, false), Next::Trying(3));
        lines.on_failure(&a, first, None);
        assert_eq!(lines.try_spare(&a, first), Some(2));
        lines.on_failure(&a, second, None);
        lines.on_release(&a, 0, false);
        assert_eq!(lines.try_spare(&a, second), None, "who wants this one alone has not to fear for it");
    }

    #[test]
    fn those_who_share_have_their_turn_together_and_nobody_overtakes_one_who_waits_alone() {
        use Mode::{Alone, Shared};
        let mut lines = Lines::<_, ()>::new(200);
        let a = name("a");
        let modes = [Alone, Shared, Shared, Alone, Shared];
        let tickets: Vec<Ticket> = (0..).zip(modes).map(|(who, mode)| lines.join(&a, who, mode, 1).unwrap()).collect();
        let turns = |lines: &Lines<_, ()>| -> Vec<usize> { (0..5).filter(|who| lines.has_turn(&a, tickets[*who])).collect() };
        assert_eq!(turns(&lines), [0]);
        assert_eq!(lines.leave(&a, tickets[0]), (Some(1), vec![2]));
        assert_eq!((turns(&lines), lines.companions(&a)), (vec![0, 1, 2], vec![2]), "who has left has nobody before it");
        assert_eq!(lines.on_release(&a, 0, false), Next::Sharers(vec![1, 2]));
        assert!([1, 1, 2].into_iter().all(|who| lines.on_try(&a, tickets[who])), "each tries for itself");
        assert_eq!(lines.leave(&a, tickets[3]), (None, vec![4]), "nobody is before it any more");
        assert_eq!(lines.leave(&a, tickets[1]), (Some(2), vec![]));
        assert_eq!(lines.leave(&a, tickets[2]), (Some(4), vec![]));
        assert_eq!(lines.leave(&a, tickets[4]), nobody());
        (0..100).for_each(|who| assert!(lines.join(&a, who, Shared, 1).is_ok()));
        assert_eq!(lines.companions(&a).len(), SHARERS_AT_ONCE - 1);
    }

    /// Protocol section 5: never to a waiter that has an attempt of its own under way.
    #[test]
    fn nothing_is_handed_to_who_is_trying() {
        let mut lines = Lines::<_, ()>::new(LONGEST);
        let a = name("a");
        let first = lines.join(&a, 1, Mode::Alone, 1).unwrap();
        assert!(lines.on_try(&a, first));
        assert!(!lines.on_try(&a, first));
        assert_eq!(lines.on_release(&a, 0, false), Next::Trying(1));
        lines.on_failure(&a, first, None);
        assert_eq!(lines.on_release(&a, 0, false), Next::Heir(1));
        assert_eq!(lines.on_release(&a, 0, false), Next::Trying(1), "it has one now");
        lines.join(&a, 2, Mode::Alone, 1).unwrap();
        assert_eq!(lines.leave(&a, first), (Some(2), vec![]));
        assert_eq!(lines.on_release(&a, 0, false), Next::Heir(2));
    }

    #[test]
    fn the_expected_wait_is_a_mean_of_the_last_hold_times() {
        let mut lines = Lines::<_, ()>::new(100);
        let a = name("a");
        let head = lines.join(&a, 0, Mode::Alone, 1).unwrap();
        (1..50).for_each(|who| assert!(lines.join(&a, who, Mode::Alone, 1).is_ok()));
        assert_eq!(lines.expected(&a, 0), None);
        (0..=10).for_each(|grant| lines.on_grant(&a, head, Some(()), Duration::from_millis(20 * grant)));
        assert_eq!(lines.expected(&a, 0), Some(Duration::from_millis(20)));
        assert_eq!(lines.expected(&a, 9), Some(Duration::from_millis(200)));
        lines.on_grant(&a, head, Some(()), Duration::from_millis(200 + 100));
        assert_eq!(lines.expected(&a, 0), Some(Duration::from_millis(30)), "an eighth of what is more");
    }

    /// What a line is, told by a plain list of all that wait.
    #[test]
    fn any_order_of_coming_and_going_is_first_in_first_out_and_leaves_nothing() {
        let steps = prop::collection::vec((0_usize..4, any::<bool>(), 0_usize..20), 1..200);
        proptest!(|(steps in steps)| {
            let mut lines = Lines::<_, ()>::new(LONGEST);
            let names = ["a", "b", "c", "d"].map(name);
            let mut all: Vec<(usize, Ticket)> = Vec::new();
            for (at, joins, which) in steps {
                let of = |all: &[(usize, Ticket)], at: usize| -> Vec<Ticket> {
                    all.iter().filter(|(name, _)| *name == at).map(|(_, ticket)| *ticket).collect()
                };
                if joins {
                    let fits = of(&all, at).len() < LONGEST;
                    let joined = lines.join(&names[at], (), Mode::Alone, 1);
                    prop_assert_eq!(joined.is_ok(), fits);
                    all.extend(joined.ok().map(|ticket| (at, ticket)));
                } else if !all.is_empty() {
                    let (at, ticket) = all.remove(which % all.len());
                    let was_head = of(&all, at).iter().all(|other| *other > ticket);
                    let (next, _) = lines.leave(&names[at], ticket);
                    prop_assert_eq!(next.is_some(), was_head && !of(&all, at).is_empty());
                }
                for (at, name) in names.iter().enumerate() {
                    for (place, ticket) in of(&all, at).into_iter().enumerate() {
                        prop_assert_eq!(lines.place(name, ticket), Some(place));
                    }
                }
                prop_assert_eq!(lines.waiting, all.len());
            }
            for (at, ticket) in all {
                lines.leave(&names[at], ticket);
            }
            prop_assert!(lines.is_empty());
        });
    }

    #[test]
    fn a_million_names_used_once_leave_nothing() {
        let mut lines = Lines::<_, ()>::new(1);
        for round in 0..10 {
            let waiters: Vec<(LockName, Ticket)> = (0..100_000)
                .map(|number| {
                    let name = name(&format!("{round}/{number}"));
                    let ticket = lines.join(&name, (), Mode::Alone, 1).unwrap();
                    (name, ticket)
                })
                .collect();
            waiters.into_iter().for_each(|(name, ticket)| assert_eq!(lines.leave(&name, ticket), nobody()));
        }
        assert!(lines.is_empty());
        assert!(lines.lines.capacity() < 4_096, "{}", lines.lines.capacity());
    }
}
