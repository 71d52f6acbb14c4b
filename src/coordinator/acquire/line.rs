//! Waiters for a lock stand in line, and only the head of a line asks the nodes: a thousand waiters cost as much as
//! one. A lock that is released through this proxy is handed over to the head; else the head tries again when others tell that
//! they have released it, when the holder's keys end, and now and then.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::engine::circles::Circle;
use crate::engine::lease::{LockName, Mode};
use crate::engine::line::{Full, Lines, Next, Ticket};
use crate::engine::slots::slot_of;

use super::ballot::Ballot;
use super::grant::{Grant, Locks};
use super::spec::{AcquireFailure, AcquireSpec, LineView};

/// What the head of a line has learnt of the lock.
#[derive(Clone, Debug)]
pub(crate) struct News {
    /// What a caller who asks now would be told.
    pub failure: AcquireFailure,
    /// What that one wanted: of others it says nothing.
    pub slots: u32,
    /// The same.
    pub mode: Mode,
    /// When.
    pub at: Instant,
}

impl News {
    /// Whether it is news for somebody who wants this.
    pub fn is_for(&self, spec: &AcquireSpec) -> bool {
        spec.slots <= self.slots && spec.mode == self.mode
    }

    /// The same at a later time.
    pub fn aged(mut self, now: Instant) -> AcquireFailure {
        if let AcquireFailure::Contended { retry_after, .. } = &mut self.failure {
            *retry_after = retry_after.saturating_sub(now - self.at);
        }
        self.failure
    }
}

/// A caller in a line, as others reach it.
pub(crate) struct Waiter {
    /// What it wants.
    pub spec: AcquireSpec,
    woken: Notify,
    calls: Mutex<Calls>,
}

/// What a waiter is to know when it wakes.
#[derive(Default)]
struct Calls {
    reason: WakeReason,
    /// The lock is being handed over to it.
    handed: Option<Arc<Ballot>>,
    /// What other proxies told of.
    heard: Heard,
    /// The slot that was released last, of those that it may have.
    freed: Option<u32>,
    /// It waits in a circle, and is to go.
    refused: Option<Arc<Circle>>,
    /// It has left.
    gone: bool,
}

/// The releases at other proxies since this line had the lock.
#[derive(Default)]
struct Heard {
    /// Every node tells of it.
    last: Option<Arc<str>>,
    releases: u32,
    /// The last two proxies that told of any.
    proxies: [Option<Arc<str>>; 2],
}

impl Heard {
    /// Whether it is a new one.
    fn enter(&mut self, release: &str) -> bool {
        if self.last.as_deref() == Some(release) {
            return false;
        }
        self.last = Some(release.into());
        self.releases += 1;
        let proxy = release.split_once('.').map_or(release, |(proxy, _)| proxy);
        if self.proxies[0].as_deref() != Some(proxy) {
            self.proxies.swap(0, 1);
            self.proxies[0] = Some(proxy.into());
        }
        true
    }

    /// Of three proxies or more, those that were passed over before go first.
    fn lets_others_go_first(&self) -> bool {
        self.releases < 2 && self.proxies[1].is_some()
    }
}

/// Why the head of a line should look again. Of several the last in this order counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WakeReason {
    /// There is no reason.
    #[default]
    None,
    /// From now on releases at other proxies are heard; one may have been missed.
    Listening,
    /// Another proxy has released the lock.
    Told {
        /// At the node that is asked first.
        at_the_first: bool,
        /// This line had the lock a moment ago, and another one waits for longer.
        after_others: bool,
    },
    /// It was released here, and others go first.
    Yield,
    /// It was released here.
    Released,
}

impl Waiter {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes it, unless it has left.
    pub fn wake(&self, new: WakeReason) -> bool {
        let mut calls = self.calls();
        if !calls.gone {
            calls.reason = calls.reason.max(new);
            self.woken.notify_one();
        }
        !calls.gone
    }

    /// Ends its wait.
    pub fn refuse(&self, circle: Arc<Circle>) {
        self.calls().refused = Some(circle);
        self.woken.notify_one();
    }

    /// A slot of what it waits for is free, or will be.
    pub fn is_freed(&self, slot: u32) {
        if self.spec.slots > 1 && slot < self.spec.slots {
            self.calls().freed = Some(slot);
        }
    }

    /// Another proxy tells of `release`, through one of the nodes. The others will tell of it too.
    fn hear(&self, release: &str, at_the_first: bool) -> bool {
        let (is_new, after_others) = {
            let heard = &mut self.calls().heard;
            (heard.enter(release), heard.lets_others_go_first())
        };
        if is_new || at_the_first { self.wake(WakeReason::Told { at_the_first, after_others }) } else { !self.calls().gone }
    }
}

/// The lines of this proxy.
pub(crate) struct WaitingRoom {
    lines: Mutex<Lines<Arc<Waiter>, News>>,
    epoch: Instant,
    /// How many in line say that they hold something meanwhile.
    pub(super) holding: AtomicUsize,
}

impl WaitingRoom {
    pub fn new(longest_line: usize, now: Instant) -> Self {
        Self { lines: Mutex::new(Lines::new(longest_line)), epoch: now, holding: AtomicUsize::new(0) }
    }

    pub(super) fn lines(&self) -> MutexGuard<'_, Lines<Arc<Waiter>, News>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lock is to be released through this proxy: who gets it next. `has_had_enough`: after so many hand-overs in a row, waiters
    /// at other proxies get theirs.
    pub fn on_release(&self, name: &LockName, has_had_enough: bool) -> Next<Arc<Waiter>> {
        let has_had_enough = has_had_enough && !mutant!("handovers-without-limit");
        let mut lines = self.lines();
        let (mut next, mut slot) = (lines.on_release(name, 0, has_had_enough), 0);
        if let (Next::Empty, Some((semaphore, of_it))) = (&next, semaphore_of(&lines, name)) {
            (next, slot) = (lines.on_release(&semaphore, of_it, has_had_enough), of_it);
        }
        if let Next::Yields(heir) = &next {
            heir.is_freed(slot);
        }
        next
    }

    /// A slot that was given back when nobody here waited for one: for a caller who wants one of so many.
    pub fn take_spare(&self, semaphore: &LockName, slots: u32) -> Option<u32> {
        self.lines().take_spare(semaphore, slots)
    }

    /// Whether a name has waiters.
    pub fn has_line(&self, name: &LockName) -> bool {
        self.lines().len(name) > 0
    }

    /// What a caller had got has been given up: the next in line tries.
    pub fn on_freed(&self, name: &LockName) {
        self.wake_heads(name, |head| head.wake(WakeReason::Released));
    }

    /// Another proxy tells of a release, through one of the nodes.
    pub fn on_told(&self, name: &LockName, release: &str, at_the_first: bool) {
        self.wake_heads(name, |head| head.hear(release, at_the_first));
    }

    /// Of those who wait for the name, and of those who wait for any slot of the semaphore that it may be one of.
    fn wake_heads(&self, name: &LockName, wake: impl Fn(&Waiter) -> bool) {
        self.wake_head(name, |head| {
            head.is_freed(0);
            wake(head)
        });
        let semaphore = semaphore_of(&self.lines(), name);
        if let Some((semaphore, slot)) = semaphore {
            self.wake_head(&semaphore, |head| {
                head.is_freed(slot);
                wake(head)
            });
        }
    }

    /// What was known of the lock is so no longer: wakes the head of its line. `wake` fails if that one has just left.
    fn wake_head(&self, name: &LockName, wake: impl Fn(&Waiter) -> bool) {
        while let Some(head) = self.freed(name) {
            if wake(&head) {
                for waiter in self.companions(name) {
                    wake(&waiter);
                }
                return;
            }
        }
    }

    /// Those who share the lock with the head.
    fn companions(&self, name: &LockName) -> Vec<Arc<Waiter>> {
        self.lines().companions(name)
    }

    fn freed(&self, name: &LockName) -> Option<Arc<Waiter>> {
        self.lines().on_freed(name)
    }

    /// From now on releases of this name at other proxies are heard.
    pub fn on_listening(&self, name: &LockName) {
        let head = self.lines().head(name);
        for waiter in head.into_iter().chain(self.companions(name)) {
            waiter.wake(WakeReason::Listening);
        }
    }

    /// The line for a name, as a caller finds it who is not in it.
    pub fn view(&self, name: &LockName) -> LineView {
        let lines = self.lines();
        let before = lines.len(name);
        LineView { before, expected: lines.expected(name, before) }
    }
}

/// The semaphore that a name may be a slot of, if there can be any.
fn semaphore_of(lines: &Lines<Arc<Waiter>, News>, name: &LockName) -> Option<(LockName, u32)> {
    if lines.is_idle() {
        return None;
    }
    let (semaphore, slot) = slot_of(name.as_str())?;
    Some((LockName::new(semaphore).ok()?, slot))
}

/// Gives a ballot that hands the lock over to its waiter; if it has left meanwhile, the ballot is given up, and the next
/// in line tries.
pub(crate) fn hand(heir: &Waiter, ballot: Arc<Ballot>) {
    {
        let mut calls = heir.calls();
        if !calls.gone {
            calls.handed = Some(ballot);
            heir.woken.notify_one();
            return;
        }
    }
    ballot.abandon();
}

/// A place in line, until it is dropped.
pub(crate) struct InLine {
    coordinator: Arc<Coordinator>,
    ticket: Ticket,
    waiter: Arc<Waiter>,
}

impl InLine {
    /// At the end of the line for what `spec` names.
    pub fn join(coordinator: &Arc<Coordinator>, spec: &AcquireSpec) -> Result<Self, Full> {
        let waiter = Arc::new(Waiter { spec: spec.clone(), woken: Notify::new(), calls: Mutex::default() });
        let (ticket, is_first) = {
            let mut lines = coordinator.waiting.lines();
            let ticket = lines.join(&spec.name, waiter.clone(), spec.mode, spec.slots)?;
            (ticket, lines.len(&spec.name) == 1)
        };
        if !spec.about.holds.is_empty() {
            coordinator.waiting.holding.fetch_add(1, Ordering::Relaxed);
        }
        if is_first || spec.slots > 1 {
            coordinator.listen_for(&spec.name, spec.slots);
        }
        Ok(Self { coordinator: coordinator.clone(), ticket, waiter })
    }

    fn lines(&self) -> MutexGuard<'_, Lines<Arc<Waiter>, News>> {
        self.coordinator.waiting.lines()
    }

    fn name(&self) -> &LockName {
        &self.waiter.spec.name
    }

    /// Whether it may ask the nodes.
    pub fn has_turn(&self) -> bool {
        self.lines().has_turn(self.name(), self.ticket)
    }

    /// The line, as it finds it.
    pub fn view(&self) -> LineView {
        let lines = self.lines();
        let before = lines.place(self.name(), self.ticket).unwrap_or_default();
        LineView { before, expected: lines.expected(self.name(), before) }
    }

    /// Ends when there is a call for it, or it has become the head.
    pub async fn woken(&self) {
        self.waiter.woken.notified().await;
    }

    /// The lock, if it is being handed over to it.
    pub fn take_handed(&self) -> Option<Arc<Ballot>> {
        self.waiter.calls().handed.take()
    }

    /// Begins an attempt with a slot that nobody wanted, if there is one.
    pub fn try_spare(&self) -> Option<u32> {
        if self.waiter.spec.slots > 1 { self.lines().try_spare(self.name(), self.ticket) } else { None }
    }

    /// Those with whom it waits in a circle, if it is to go.
    pub fn take_refusal(&self) -> Option<Arc<Circle>> {
        self.waiter.calls().refused.take()
    }

    /// The slot that it heard of last.
    pub fn take_freed(&self) -> Option<u32> {
        self.waiter.calls().freed.take()
    }

    /// What it was woken for.
    pub fn take_reason(&self) -> WakeReason {
        std::mem::take(&mut self.waiter.calls().reason)
    }

    /// What is known of the lock, if nothing has happened since.
    pub fn news(&self) -> Option<News> {
        self.lines().news(self.name())
    }

    /// It is about to ask the nodes: nothing is handed over to it meanwhile. `false`: something is being handed over already.
    pub fn tries(&self) -> bool {
        self.lines().on_try(self.name(), self.ticket)
    }

    /// It has asked in vain, or what was handed over did not arrive. What it was told is news for those behind it, unless it
    /// comes of what this one wanted.
    pub fn failed(&self, failure: &AcquireFailure) {
        let is_news = matches!(failure, AcquireFailure::Contended { .. } | AcquireFailure::NoQuorum(_));
        let AcquireSpec { slots, mode, .. } = self.waiter.spec;
        let news = is_news.then(|| News { failure: failure.clone(), slots, mode, at: self.coordinator.now() });
        self.lines().on_failure(self.name(), self.ticket, news);
    }

    /// It has got the lock: the next in line need not ask whether it is free. Of a semaphore other slots may be, and others may share what it shares.
    pub fn granted(&self, grant: &Grant) {
        let (waiting, at) = (&self.coordinator.waiting, self.coordinator.now());
        let AcquireSpec { slots, mode, .. } = self.waiter.spec;
        let keeps_others_out = slots == 1 && mode == Mode::Alone;
        let news = keeps_others_out.then(|| News { failure: grant.held(), slots, mode, at });
        self.lines().on_grant(self.name(), self.ticket, news, at - waiting.epoch);
    }
}

impl Drop for InLine {
    fn drop(&mut self) {
        if !self.waiter.spec.about.holds.is_empty() {
            self.coordinator.waiting.holding.fetch_sub(1, Ordering::Relaxed);
        }
        let ((next, others), is_empty) = {
            let mut lines = self.lines();
            (lines.leave(self.name(), self.ticket), lines.len(self.name()) == 0)
        };
        if is_empty {
            self.coordinator.stop_listening_for(self.name());
        }
        let left = Calls { gone: true, ..Calls::default() };
        let Calls { reason, handed, heard, freed, .. } = std::mem::replace(&mut *self.waiter.calls(), left);
        // What this one has not read is for the next.
        if let Some(next) = next {
            next.calls().heard.proxies = heard.proxies;
            freed.into_iter().for_each(|slot| next.is_freed(slot));
            next.wake(reason);
        }
        // Their turn has come with the next one's.
        for waiter in others {
            waiter.wake(WakeReason::None);
        }
        if let Some(ballot) = handed {
            ballot.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_three_proxies_those_that_were_passed_over_go_first() {
        let mut heard = Heard::default();
        assert!(heard.enter("b.1") && !heard.enter("b.1"), "every node tells of it");
        assert!(!heard.lets_others_go_first(), "there is one other");
        let mut heard = Heard { proxies: heard.proxies, ..Heard::default() };
        assert!(heard.enter("c.1") && heard.lets_others_go_first(), "b waits for longer");
        assert!(heard.enter("b.2") && !heard.lets_others_go_first(), "it was passed over");
        let mut heard = Heard { proxies: heard.proxies, ..Heard::default() };
        assert!(heard.enter("b.3") && heard.lets_others_go_first(), "known from earlier releases");
    }
}
