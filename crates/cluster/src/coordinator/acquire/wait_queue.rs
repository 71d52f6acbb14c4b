//! Connects waiting callers to this proxy's per-lock FIFO wait queues
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").
//!
//! Only the head of a queue contacts the nodes, so a thousand waiters cost as much as one. A lock
//! released through this proxy is handed over to the head. Otherwise the head retries when another
//! proxy publishes a release, when the holder's keys expire, and on a fallback timer.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::lease::{HoldMode, LockName};
use redlockd_engine::operations::semaphore::slot_of;
use redlockd_engine::quorum::Quorum;
use redlockd_engine::waiting::deadlock::DeadlockCycle;
use redlockd_engine::waiting::wait_queue::{QueueFull, ReleaseAction, WaitQueues, WaiterTicket};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::grant::{Grant, GrantedLocks};
use super::request::{AcquireError, AcquireRequest, QueuePosition};
use super::vote_collector::VoteCollector;
use super::waiting_attempts::{AttemptKey, WaitingAttempts};
use crate::coordinator::Coordinator;

/// The latest acquire failure of the first waiter in a queue. Later waiters reuse it instead of
/// making an attempt that would also fail.
#[derive(Clone, Debug)]
pub(crate) struct LastAcquireError {
    /// The last attempt's failure, which predicts the result of the next attempt.
    pub failure: AcquireError,
    /// The number of semaphore slots in the refused request. A request with more slots might still
    /// succeed.
    pub slots: u32,
    /// Whether the refused request was exclusive or shared. A request in the other mode might still
    /// succeed.
    pub mode: HoldMode,
    /// The time of the refusal.
    pub at: Instant,
    /// Whether the lock is held because the previous head was granted it, at the time `at`.
    pub is_after_grant: bool,
}

impl LastAcquireError {
    /// Returns whether this cached refusal also applies to the request `spec`.
    pub(crate) fn applies_to(&self, spec: &AcquireRequest) -> bool {
        spec.slots <= self.slots && spec.mode == self.mode
    }

    /// Returns the failure with its retry delay reduced by the time elapsed since the refusal.
    pub(crate) fn aged(mut self, now: Instant) -> AcquireError {
        if let AcquireError::Contended { retry_after, .. } = &mut self.failure {
            *retry_after = retry_after.saturating_sub(now - self.at);
        }
        self.failure
    }
}

/// A queued caller, with the state through which other tasks wake it.
pub(crate) struct Waiter {
    /// The caller's acquire request.
    pub spec: AcquireRequest,
    joined_at: Instant,
    woken: Notify,
    wake_state: Mutex<WaiterNotifications>,
}

/// The pending notifications that a waiter reads when it wakes.
#[derive(Default)]
struct WaiterNotifications {
    reason: WakeReason,
    /// The in-flight attempt that hands the lock from its previous holder directly to this waiter.
    handover: Option<Arc<VoteCollector>>,
    /// The ID of the latest release through another proxy. Every node publishes each release.
    last_remote_release: Option<Arc<str>>,
    /// The number of nodes that have published `last_remote_release`.
    wake_ups: usize,
    /// The most recently released semaphore slot that this waiter may take.
    freed: Option<u32>,
    /// A detected deadlock. If set, this waiter's request must fail in order to break it.
    deadlock: Option<Arc<DeadlockCycle>>,
    /// Whether a retry of the same client request has cancelled this wait.
    is_abandoned: bool,
    /// Whether the waiter has left the queue.
    gone: bool,
}

impl WaiterNotifications {
    /// Records that a node has published `release`. Returns the number of nodes that have done so.
    fn count_wake_up(&mut self, release: &str) -> usize {
        if self.last_remote_release.as_deref() != Some(release) {
            self.last_remote_release = Some(release.into());
            self.wake_ups = 0;
        }
        self.wake_ups += 1;
        self.wake_ups
    }
}

/// The reason why the first waiter in a queue was woken.
///
/// If several reasons apply, the variant that is declared last takes precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WakeReason {
    /// No event is pending.
    #[default]
    None,
    /// A quorum has now published a release that has already woken the waiter.
    ReleasedOnQuorum,
    /// The proxy has just gained or lost its subscription to the lock's release notifications, so
    /// it might have missed a release.
    SubscriptionChanged,
    /// Another proxy released the lock.
    RemoteRelease {
        /// Whether the notification came from the node that waiters ask first when they retry.
        from_first_node: bool,
    },
    /// The lock was released through this proxy.
    Released,
}

impl WakeReason {
    /// Returns whether the lock has been released, through any proxy.
    fn is_release(self) -> bool {
        matches!(self, Self::ReleasedOnQuorum | Self::RemoteRelease { .. } | Self::Released)
    }
}

impl Waiter {
    fn wake_state(&self) -> MutexGuard<'_, WaiterNotifications> {
        self.wake_state.lock()
    }

    /// Returns whether this waiter belongs to the request `id`, and precedes `attempt`.
    fn is_earlier_attempt(&self, id: &[u8], attempt: u32) -> bool {
        let Some((own_id, own_attempt)) = &self.spec.request_id else { return false };
        own_id == id && *own_attempt < attempt
    }

    /// Wakes the waiter. Returns `false` if it has left the queue.
    pub(crate) fn wake(&self, new: WakeReason) -> bool {
        let mut wake_state = self.wake_state();
        if !wake_state.gone {
            wake_state.reason = wake_state.reason.max(new);
            self.woken.notify_one();
        }
        !wake_state.gone
    }

    /// Ends the wait, because a later attempt has cancelled the request or has been granted.
    fn abandon(&self) {
        self.wake_state().is_abandoned = true;
        self.woken.notify_one();
    }

    /// Fails the waiter's request to break the deadlock `cycle`.
    pub(crate) fn refuse(&self, cycle: Arc<DeadlockCycle>) {
        self.wake_state().deadlock = Some(cycle);
        self.woken.notify_one();
    }

    /// Records that a semaphore slot is free or about to be, if this waiter may take it.
    pub(crate) fn note_freed_slot(&self, slot: u32) {
        if self.spec.is_semaphore() && slot < self.spec.slots {
            self.wake_state().freed = Some(slot);
        }
    }

    /// Wakes the waiter after a node has published a release through another proxy. Returns `false`
    /// if the waiter has left the queue.
    ///
    /// Every node publishes the same release. A duplicate wakes the waiter only if it comes from
    /// the node that waiters ask first when they retry, or if it completes a quorum.
    fn on_remote_release(&self, release: &str, from_first_node: bool, quorum: Quorum) -> bool {
        let wake_ups = self.wake_state().count_wake_up(release);
        if wake_ups == 1 || from_first_node {
            self.wake(WakeReason::RemoteRelease { from_first_node })
        } else if wake_ups == quorum.size() {
            self.wake(WakeReason::ReleasedOnQuorum)
        } else {
            !self.wake_state().gone
        }
    }
}

/// The wait queues of one coordinator, one per lock name.
pub(crate) struct LocalWaitQueues {
    queues: Mutex<WaitQueues<Arc<Waiter>, LastAcquireError>>,
    epoch: Instant,
    /// The number of waiters that claim to hold other locks, and so could be deadlocked.
    pub(super) holding: AtomicUsize,
    /// The waiters that poll the nodes. Each holds one reference.
    pub(super) pollers: Arc<()>,
    attempts: WaitingAttempts<Waiter>,
}

impl LocalWaitQueues {
    pub(crate) fn new(max_waiters: usize, now: Instant) -> Self {
        Self {
            queues: Mutex::new(WaitQueues::new(max_waiters)),
            epoch: now,
            holding: AtomicUsize::new(0),
            pollers: Arc::default(),
            attempts: WaitingAttempts::new(),
        }
    }

    pub(super) fn queues(&self) -> MutexGuard<'_, WaitQueues<Arc<Waiter>, LastAcquireError>> {
        self.queues.lock()
    }

    /// Selects the next holder for a lock that is being released through this proxy.
    ///
    /// `limit_reached` means that this proxy's turn has ended, so other proxies go first.
    pub(crate) fn on_release(
        &self,
        name: &LockName,
        limit_reached: bool,
    ) -> ReleaseAction<Arc<Waiter>> {
        let mut queues = self.queues();
        let mut next = queues.on_release(name, 0, limit_reached);
        let mut slot = 0;

        // A slot's waiters are queued under the name of its semaphore.
        if matches!(next, ReleaseAction::Empty)
            && let Some((semaphore, index)) = semaphore_of(&queues, name)
        {
            next = queues.on_release(&semaphore, index, limit_reached);
            slot = index;
        }

        if let ReleaseAction::Yield(recipient) = &next {
            recipient.note_freed_slot(slot);
        }
        next
    }

    /// Claims a released semaphore slot whose index is below `slots`.
    ///
    /// Only slots that were released while no caller at this proxy was waiting for them qualify.
    pub(crate) fn take_spare(&self, semaphore: &LockName, slots: u32) -> Option<u32> {
        self.queues().take_spare(semaphore, slots)
    }

    /// Returns whether any caller is waiting for `name`.
    pub(crate) fn has_waiters(&self, name: &LockName) -> bool {
        self.queues().len(name) > 0
    }

    /// Cancels the earlier attempts of a request that are still waiting for the lock `name`.
    pub(super) fn abandon(&self, name: &LockName, (id, attempt): &(Vec<u8>, u32)) {
        let earlier: Vec<Arc<Waiter>> = self
            .queues()
            .waiters(name)
            .filter(|waiter| waiter.is_earlier_attempt(id, *attempt))
            .cloned()
            .collect();

        for waiter in earlier {
            waiter.abandon();
        }
    }

    /// Cancels the attempts before `attempt` of the request with the hash `request`, which some
    /// proxy has granted.
    pub(crate) fn on_retry_granted(&self, request: u128, attempt: u32) {
        for waiter in self.attempts.before(request, attempt) {
            waiter.abandon();
        }
    }

    /// Wakes the next waiter after this proxy has freed the lock.
    pub(crate) fn on_freed(&self, name: &LockName) {
        self.wake_heads(name, |head| head.wake(WakeReason::Released));
    }

    /// Wakes the next waiter after a node has published another proxy's release.
    pub(crate) fn on_remote_release(
        &self,
        name: &LockName,
        release: &str,
        from_first_node: bool,
        quorum: Quorum,
    ) {
        self.wake_heads(name, |head| head.on_remote_release(release, from_first_node, quorum));
    }

    /// Wakes the first waiter for `name`. If `name` could be a semaphore slot, also wakes the first
    /// waiter for that semaphore.
    fn wake_heads(&self, name: &LockName, wake: impl Fn(&Waiter) -> bool) {
        self.wake_head(name, |head| {
            head.note_freed_slot(0);
            wake(head)
        });

        let semaphore = semaphore_of(&self.queues(), name);
        if let Some((semaphore, slot)) = semaphore {
            self.wake_head(&semaphore, |head| {
                head.note_freed_slot(slot);
                wake(head)
            });
        }
    }

    /// Wakes the first waiter for `name`, and the shared-mode waiters that may acquire the lock
    /// with it.
    ///
    /// Also clears the queue's last refusal. Retries if `wake` reports that the first waiter has
    /// just left.
    fn wake_head(&self, name: &LockName, wake: impl Fn(&Waiter) -> bool) {
        while let Some(head) = self.freed(name) {
            if wake(&head) {
                for waiter in self.readers_with_head(name) {
                    wake(&waiter);
                }
                return;
            }
        }
    }

    /// Returns the shared-mode waiters that may acquire the lock together with the first waiter.
    fn readers_with_head(&self, name: &LockName) -> Vec<Arc<Waiter>> {
        self.queues().eligible_followers(name)
    }

    fn freed(&self, name: &LockName) -> Option<Arc<Waiter>> {
        self.queues().on_freed(name)
    }

    /// Wakes the head of the queue because the subscription to releases of `name` started or ended
    /// at `changed_at`. A waiter that joined later has missed no release.
    pub(crate) fn on_subscription_change(&self, name: &LockName, changed_at: Instant) {
        let head = self.queues().head(name);
        for waiter in head.into_iter().chain(self.readers_with_head(name)) {
            if waiter.joined_at <= changed_at {
                waiter.wake(WakeReason::SubscriptionChanged);
            }
        }
    }

    /// Returns the queue position that a new waiter for `name` would get.
    pub(crate) fn view(&self, name: &LockName) -> QueuePosition {
        let queues = self.queues();
        let waiters_ahead = queues.len(name);
        QueuePosition { waiters_ahead, expected: queues.expected_wait(name, waiters_ahead) }
    }
}

/// Splits the lock name of a semaphore slot into the semaphore's name and the slot index.
///
/// Returns `None` without parsing if the wait queues are idle.
fn semaphore_of(
    queues: &WaitQueues<Arc<Waiter>, LastAcquireError>,
    name: &LockName,
) -> Option<(LockName, u32)> {
    if queues.is_idle() {
        return None;
    }
    let (semaphore, slot) = slot_of(name.as_str())?;
    Some((LockName::new(semaphore).ok()?, slot))
}

fn signed_micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

/// Gives a waiter the in-flight attempt that hands the released lock directly to it.
///
/// If the waiter has left the queue, abandons the attempt, which wakes the next waiter.
pub(crate) fn deliver_handover(recipient: &Waiter, collector: Arc<VoteCollector>) {
    {
        let mut wake_state = recipient.wake_state();
        if !wake_state.gone {
            wake_state.handover = Some(collector);
            recipient.woken.notify_one();
            return;
        }
    }
    collector.abandon();
}

/// A caller's entry in a wait queue. Dropping it leaves the queue.
pub(crate) struct WaitQueueGuard {
    coordinator: Arc<Coordinator>,
    ticket: WaiterTicket,
    waiter: Arc<Waiter>,
    /// The waiter's entry in [`WaitingAttempts`]. Set once it has to wait, so free locks cost no hash.
    attempt_key: OnceLock<Option<AttemptKey>>,
}

impl WaitQueueGuard {
    /// Joins the wait queue for `spec.name`, behind all callers that have waited longer. Fails if
    /// the queue is full.
    pub(crate) fn join(
        coordinator: &Arc<Coordinator>,
        spec: &AcquireRequest,
    ) -> Result<Self, QueueFull> {
        let now = coordinator.now();
        let waiter = Arc::new(Waiter {
            spec: spec.clone(),
            joined_at: now,
            woken: Notify::new(),
            wake_state: Mutex::default(),
        });

        let mut queues = coordinator.wait_queues.queues();
        let waited = if spec.is_requeued { spec.total_wait(now) } else { spec.options.waited };
        let since_epoch = now.saturating_duration_since(coordinator.wait_queues.epoch);
        let since_us = signed_micros(since_epoch) - signed_micros(waited);

        let ticket =
            queues.join_since(&spec.name, waiter.clone(), (spec.mode, spec.slots), since_us)?;
        drop(queues);

        if !spec.caller.holds.is_empty() {
            coordinator.wait_queues.holding.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Self { coordinator: coordinator.clone(), ticket, waiter, attempt_key: OnceLock::new() })
    }

    fn queues(&self) -> MutexGuard<'_, WaitQueues<Arc<Waiter>, LastAcquireError>> {
        self.coordinator.wait_queues.queues()
    }

    fn name(&self) -> &LockName {
        &self.waiter.spec.name
    }

    /// Returns whether it is this waiter's turn to try to acquire the lock.
    pub(crate) fn has_turn(&self) -> bool {
        self.queues().is_eligible(self.name(), self.ticket)
    }

    /// Returns this waiter's queue position and estimated wait.
    pub(crate) fn view(&self) -> QueuePosition {
        let queues = self.queues();
        let waiters_ahead = queues.position(self.name(), self.ticket).unwrap_or_default();
        QueuePosition { waiters_ahead, expected: queues.expected_wait(self.name(), waiters_ahead) }
    }

    /// Waits until this waiter is notified or becomes the head of the queue.
    pub(crate) async fn woken(&self) {
        self.attempt_key.get_or_init(|| {
            self.coordinator.wait_queues.attempts.insert(&self.waiter.spec, &self.waiter)
        });
        self.waiter.woken.notified().await;
    }

    /// Takes the in-flight attempt, if any, that hands the released lock directly to this waiter.
    pub(crate) fn take_handover(&self) -> Option<Arc<VoteCollector>> {
        self.waiter.wake_state().handover.take()
    }

    /// Claims an offered or released semaphore slot for this waiter to try.
    ///
    /// Skips slots that another waiter is taking, and marks this waiter as having an attempt in
    /// flight.
    pub(crate) fn try_spare(&self) -> Option<u32> {
        if self.waiter.spec.is_semaphore() {
            self.queues().try_spare(self.name(), self.ticket)
        } else {
            None
        }
    }

    /// Takes the deadlock, if any, that must be broken by failing this waiter's request.
    pub(crate) fn take_deadlock(&self) -> Option<Arc<DeadlockCycle>> {
        self.waiter.wake_state().deadlock.take()
    }

    /// Returns whether a retry of the same client request has cancelled this wait.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.waiter.wake_state().is_abandoned
    }

    /// Takes the semaphore slot that was most recently reported as released.
    pub(crate) fn take_freed(&self) -> Option<u32> {
        self.waiter.wake_state().freed.take()
    }

    /// Takes the reason for the latest wake-up.
    pub(crate) fn take_reason(&self) -> WakeReason {
        std::mem::take(&mut self.waiter.wake_state().reason)
    }

    /// Returns the latest acquire failure of a waiter in this queue, unless the lock has been freed
    /// since.
    pub(crate) fn last_refusal(&self) -> Option<LastAcquireError> {
        self.queues().last_refusal(self.name())
    }

    /// Marks this waiter as having an acquire attempt in flight.
    ///
    /// Returns `false` if the previous holder is already handing the lock over to this waiter. A
    /// marked waiter receives no handover.
    pub(crate) fn begin_attempt(&self) -> bool {
        self.queues().on_try(self.name(), self.ticket)
    }

    /// Records that this waiter's acquire attempt failed.
    ///
    /// Contention and quorum failures are stored for later waiters. Other failures are specific to
    /// this request.
    pub(crate) fn failed(&self, failure: &AcquireError) {
        let AcquireRequest { slots, mode, .. } = self.waiter.spec;
        let refusal = match failure {
            // The holder that refused the attempt may have released the lock in the meantime.
            AcquireError::Contended { .. } if self.waiter.wake_state().reason.is_release() => None,
            AcquireError::Contended { .. } | AcquireError::NoQuorum(_) => {
                // For the other waiters, a copy of this request is an ordinary holder.
                let mut failure = failure.clone();
                failure.set_by_copy(false);
                let at = self.coordinator.now();
                Some(LastAcquireError { failure, slots, mode, at, is_after_grant: false })
            }
            _ => None,
        };
        self.queues().on_failure(self.name(), self.ticket, refusal);
    }

    /// Records that this waiter was granted the lock.
    ///
    /// For an exclusive lock, also caches a "lock is held" failure, so that the next waiter skips
    /// an attempt that would fail. Semaphores and shared locks might still admit others.
    pub(crate) fn granted(&self, grant: &Grant) {
        let at = self.coordinator.now();
        let AcquireRequest { slots, mode, .. } = self.waiter.spec;
        let keeps_others_out = slots == 1 && mode == HoldMode::Exclusive;
        let refusal = if keeps_others_out {
            let failure = grant.contention_error();
            Some(LastAcquireError { failure, slots, mode, at, is_after_grant: true })
        } else {
            None
        };

        let since_epoch = at - self.coordinator.wait_queues.epoch;
        self.queues().on_grant(self.name(), self.ticket, refusal, since_epoch);
    }
}

impl Drop for WaitQueueGuard {
    fn drop(&mut self) {
        if !self.waiter.spec.caller.holds.is_empty() {
            self.coordinator.wait_queues.holding.fetch_sub(1, Ordering::Relaxed);
        }

        if let Some(Some(key)) = self.attempt_key.get() {
            self.coordinator.wait_queues.attempts.remove(key);
        }

        let mut queues = self.queues();
        let (next, others) = queues.leave(self.name(), self.ticket);
        let is_empty = queues.len(self.name()) == 0;
        drop(queues);
        if is_empty {
            self.coordinator.stop_listening_for(self.name());
        }

        let left = WaiterNotifications { gone: true, ..WaiterNotifications::default() };
        let WaiterNotifications { reason, handover, freed, .. } =
            std::mem::replace(&mut *self.waiter.wake_state(), left);

        // Pass unread notifications on to the next waiter.
        if let Some(next) = next {
            if let Some(slot) = freed {
                next.note_freed_slot(slot);
            }
            next.wake(reason);
        }

        // These waiters share the new head's turn.
        for waiter in others {
            waiter.wake(WakeReason::None);
        }

        if let Some(collector) = handover {
            collector.abandon();
        }
    }
}
