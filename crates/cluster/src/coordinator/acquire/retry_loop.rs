//! Runs a waiter's retry loop until it acquires the lock or its wait ends.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::{HoldMode, LockName};
use redlockd_engine::mutant;
use redlockd_engine::operations::semaphore::slot_name;
use redlockd_engine::waiting::backoff::{Backoff, RETRY, fallback_poll};
use redlockd_engine::waiting::standing::{Holder, Standing};
use redlockd_engine::waiting::turn::{Turn, YieldStep};
use redlockd_redis::metrics::WakeCause;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::attempt::{FanOutOrder, new_attempt};
use super::attempt_failure::routing_failure;
use super::attempt_limiter::PermitFor;
use super::context::Acquisition;
use super::grant::Grant;
use super::request::{AcquireError, AcquireRequest};
use super::turn_request::{self, TurnRequest};
use super::vote_collector::VoteCollector;
use super::wait_queue::{WaitQueueGuard, WakeReason};
use super::writer_intent::WaitingWriterMarker;
use super::{debug_log, semaphore};
use crate::coordinator::{Coordinator, operation_log};
use crate::trace::TraceSpan;

/// The delay between a release notification and the next acquire attempt.
///
/// It lets the release reach the other nodes. Jitter keeps the notified proxies from retrying at
/// the same instant.
const RELEASE_PROPAGATION_DELAY: Backoff =
    Backoff::new(Duration::from_millis(3), Duration::from_millis(3));

/// The maximum number of consecutive attempts that request one node's vote before contacting the
/// rest.
///
/// Waiters start with one node to avoid splitting the votes. At this limit, an attempt contacts all
/// nodes at once, so that a leftover key on that node cannot block the lock.
const MAX_ONE_FIRST_ATTEMPTS: u32 = 2;

impl<'a> Acquisition<'a> {
    /// Joins the wait queue and waits for the lock.
    ///
    /// `failed_reclaim` is the error of a retry's search for the lease of an earlier attempt.
    pub(super) async fn acquire_with_wait(
        &mut self,
        failed_reclaim: Option<AcquireError>,
    ) -> Result<Grant, AcquireError> {
        let Self { coordinator, spec, .. } = *self;
        let queue = WaitQueueGuard::join(coordinator, spec).map_err(AcquireError::QueueFull)?;
        let joined = coordinator.env.now();
        coordinator.metrics.wait_begins();
        if operation_log::is_enabled() {
            debug_log::queued(spec, queue.view().waiters_ahead);
        }

        let mut schedule = RetrySchedule::new(coordinator, spec);
        let mut marker = WaitingWriterMarker::new(coordinator, spec);
        let reclaimed = match failed_reclaim {
            Some(failure) => Box::pin(self.reclaim_after_outage(&queue, failure)).await,
            None => None,
        };
        let mut outcome = match reclaimed {
            Some(outcome) => outcome,
            None => self.wait_in_queue(&queue, &mut schedule, &mut marker).await,
        };
        if outcome.as_ref().is_err_and(|failure| spec.continues_after(failure)) {
            marker.leave_for_next_request();
        }
        drop(marker);

        // A later attempt has ended the request during this one. Dropping the grant releases it.
        if outcome.is_ok() && queue.is_abandoned() {
            outcome = Err(AcquireError::Deadline);
        }
        if let Err(failure @ AcquireError::Contended { .. }) = &mut outcome {
            let position = queue.view();
            if schedule.has_seen_copy {
                // The last attempt may have asked only one node, which cannot show the holder.
                failure.set_by_copy(true);
            }
            if schedule.has_attempted && !schedule.has_seen_holder {
                // The wait was too short to settle a split vote.
                drop(queue);
                outcome = self.acquire_without_wait().await;
            }
            if let Err(AcquireError::Contended { position: reported, .. }) = &mut outcome {
                *reported = position;
            }
        }

        // A multi-key request counts all its keys, including those for which it did not queue.
        if outcome.is_ok() && spec.mode == HoldMode::Exclusive && !spec.is_part {
            turn_request::count_grant(coordinator, &spec.name, spec.slots);
        }
        record_wait(coordinator, spec, joined, &outcome);
        outcome
    }

    /// Gets the permit for a first attempt that can start immediately. Unlike the wait for a later
    /// permit, this rejects the request if the proxy is overloaded.
    async fn admit(
        &mut self,
        queue: &WaitQueueGuard,
    ) -> Result<Option<SemaphorePermit<'a>>, AcquireError> {
        if !queue.has_turn() {
            return Ok(None);
        }
        tokio::select! {
            biased;
            permit = self.acquire_permit(PermitFor::NewRequest) => permit.map(Some),
            // The wake-up may be a handover, which needs no permit.
            () = queue.woken() => Ok(None),
        }
    }

    /// Waits to reach the head of the wait queue, then tries to acquire the lock whenever it might
    /// be free.
    async fn wait_in_queue(
        &mut self,
        queue: &WaitQueueGuard,
        schedule: &mut RetrySchedule,
        writer_intent: &mut WaitingWriterMarker<'_>,
    ) -> Result<Grant, AcquireError> {
        let Self { coordinator, spec, .. } = *self;
        let mut permit = self.admit(queue).await?;
        let mut turn_request = TurnRequest::new(coordinator, spec);

        loop {
            // When thousands of waiters cancel at once, each briefly becomes the head. Skip their
            // attempts.
            if self.is_cancelled() {
                return Err(AcquireError::Cancelled);
            }
            if queue.is_abandoned() {
                return Err(AcquireError::Deadline);
            }
            if let Some(failure) = routing_failure(coordinator, spec, &spec.name) {
                return Err(failure);
            }

            let action = next(coordinator, spec, queue, schedule);
            // A waiter whose first attempt overlapped a release has not lost to another caller yet.
            let is_first_retry =
                matches!(action, WaiterAction::Attempt(_)) && schedule.failures <= 1;
            if !schedule.standing.needs_request() || queue.view().waiters_ahead > 0 {
                turn_request.withdraw();
            } else if !is_first_retry {
                turn_request.store();
            }

            let until = match action {
                WaiterAction::Wait(until) => until,
                WaiterAction::Yield(YieldStep::SleepUntil(at)) => {
                    Some(schedule.wait_ends.min(coordinator.turns.epoch + at))
                }
                WaiterAction::Yield(YieldStep::Begin | YieldStep::Read) => {
                    self.wait_for(pin!(read_during_yield(coordinator, spec, schedule))).await?;
                    continue;
                }
                WaiterAction::Fail(failure) => return Err(failure),
                WaiterAction::Attempt(source) => {
                    let is_handover = matches!(source, AttemptSource::Handover(_));
                    let failure =
                        match self.attempt(queue, source, permit.take(), writer_intent).await {
                            Ok(grant) => return Ok(grant),
                            Err(failure) => failure,
                        };

                    queue.failed(&failure);
                    writer_intent.on_refusal(&failure);
                    schedule.record_attempt(&failure, is_handover, coordinator, spec);

                    if failure.is_final() || schedule.is_over(coordinator) {
                        return Err(failure);
                    }
                    // At a busy lock, a wake-up can arrive during every attempt, so the waiter
                    // never sleeps. Its channel must stay open anyway.
                    coordinator.listen_for(&spec.name, spec.slots);
                    schedule.on_failure(&failure, coordinator, spec);
                    // Check for notifications that arrived during the attempt.
                    continue;
                }
            };

            drop(permit.take());
            // A waiter that is granted its first attempt needs no wake-ups, and never subscribes.
            coordinator.listen_for(&spec.name, spec.slots);
            self.wait_for(pin!(sleep(coordinator, spec, queue, schedule, writer_intent, until)))
                .await?;
        }
    }

    /// Runs one attempt of a waiter, and records a grant in its queue.
    async fn attempt(
        &mut self,
        queue: &WaitQueueGuard,
        source: AttemptSource,
        mut permit: Option<SemaphorePermit<'a>>,
        writer_intent: &mut WaitingWriterMarker<'_>,
    ) -> Result<Grant, AcquireError> {
        let Self { coordinator, spec, .. } = *self;
        let (mut collector, is_guess) = match source {
            AttemptSource::Handover(collector) => (collector, false),
            AttemptSource::Waiter { slot, order, is_guess } => {
                if permit.is_none() {
                    let acquiring = pin!(self.acquire_permit(PermitFor::Waiter));
                    permit = Some(writer_intent.refresh_during(acquiring).await?);
                    if queue.is_abandoned() {
                        return Err(AcquireError::Deadline);
                    }
                }
                (new_attempt(coordinator, spec, slot, order), is_guess)
            }
        };

        let is_handover = collector.is_handover();
        // Only the head may try other slots. Free slots belong to the waiters in front.
        let tries_other_slots = spec.is_semaphore() && queue.has_turn();
        let mut result = self.run_attempt(&collector).await;
        if tries_other_slots {
            result = Box::pin(self.try_other_slots(&mut collector, result)).await;
        } else if spec.is_semaphore() {
            result = semaphore::as_one_slot(result);
        }
        drop(permit);

        let grant = result?;
        if !is_handover {
            coordinator.turns.update(&spec.name, grant.started(), |turn, _| turn.on_grant());
        }
        queue.granted(&grant);
        if is_guess {
            semaphore::offer_free_slots(coordinator, spec);
        }
        Ok(grant)
    }
}

/// Sleeps until the waiter is woken, `until` has come, or it has done one of its periodic jobs.
async fn sleep(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
    queue: &WaitQueueGuard,
    schedule: &mut RetrySchedule,
    writer_intent: &mut WaitingWriterMarker<'_>,
    until: Option<Instant>,
) {
    let read_at = schedule.standing.read_at().filter(|_| queue.has_turn());
    let read_during_job = async {
        coordinator.deadline(read_at.map(|at| coordinator.turns.epoch + at)).await;
        has_older_waiter(coordinator, spec).await
    };

    tokio::select! {
        biased;
        () = queue.woken() => {}
        () = coordinator.deadline(until) => {}
        () = coordinator.deadline(writer_intent.due()) => writer_intent.refresh(),
        has_older = read_during_job => schedule.record_requests(has_older, coordinator, spec),
    }
}

/// Reads the turn requests, unless the wait ends first.
async fn read_during_yield(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
    schedule: &mut RetrySchedule,
) {
    tokio::select! {
        biased;
        () = coordinator.deadline(Some(schedule.wait_ends)) => {}
        has_older = has_older_waiter(coordinator, spec) => {
            schedule.record_requests(has_older, coordinator, spec);
        }
    }
}

/// Records a finished wait in the metrics, the trace and the lock history. `joined` is the time
/// at which the request joined the wait queue.
fn record_wait(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
    joined: Instant,
    outcome: &Result<Grant, AcquireError>,
) {
    let now = coordinator.env.now();
    let waited = spec.total_wait(now);

    // A wait that continues in another request or at another coordinator is reported at its end.
    let continues = match outcome {
        Err(AcquireError::Contended { .. }) => !spec.options.further_wait.is_zero(),
        Err(AcquireError::Draining) => coordinator.is_replaced(),
        _ => false,
    };
    if continues {
        coordinator.metrics.wait_pauses();
    } else {
        coordinator.metrics.wait_ends(waited);
    }

    // The successful attempt is no part of the wait, so a busy but free lock adds nothing.
    let until = if let Ok(grant) = outcome { grant.started() } else { now };
    let prefixes = coordinator.metrics.prefixes();
    if !prefixes.is_empty() {
        let name = spec.name.subtree_root().unwrap_or(spec.name.as_str());
        prefixes.add_wait(name, until.saturating_duration_since(joined));
    }
    if let Some(recorder) = spec.trace.recorder() {
        recorder.ended(TraceSpan::WaitQueue, spec.received, until);
    }
    if continues {
        return;
    }

    let Err(failure) = outcome else { return };
    if matches!(
        failure,
        AcquireError::Contended { .. } | AcquireError::Deadline | AcquireError::Cancelled
    ) {
        coordinator.metrics.wait_given_up();
    }

    // Record a wait for a subtree key under the name of the subtree's root.
    let root = spec.name.subtree_root().and_then(|root| LockName::new(root).ok());
    let name = root.as_ref().unwrap_or(&spec.name);
    coordinator.record_refusal(name, spec.owner.as_ref(), waited, &failure_summary(failure));
}

/// Summarizes why a caller did not get the lock. The text is recorded in the lock history.
fn failure_summary(failure: &AcquireError) -> String {
    match failure {
        AcquireError::Contended { owner: Some(owner), .. } => {
            return format!("the lock was held by {}", owner.as_str());
        }
        AcquireError::Contended { .. } => "the lock was held by another caller",
        AcquireError::QueueFull(_) => "the wait queue was full",
        AcquireError::Overloaded { .. } => "the proxy was overloaded",
        AcquireError::NoQuorum(_) => "too few nodes replied to reach a quorum",
        AcquireError::NoToken(_) => "no fencing token was available",
        AcquireError::TooLate { .. } => {
            "the nodes replied so late that too little of the lease's TTL remained"
        }
        AcquireError::Deadline => "the request deadline expired",
        AcquireError::Cancelled => "the caller cancelled the wait",
        AcquireError::Deadlock(_) => "the request was aborted to break a deadlock",
        AcquireError::Draining => "the proxy shut down",
    }
    .to_owned()
}

/// Reads the turn requests, and returns whether one is older than the head of the caller's queue.
async fn has_older_waiter(coordinator: &Coordinator, spec: &AcquireRequest) -> bool {
    // Boxed so that other waiters do not pay for the size of this future.
    Box::pin(turn_request::has_older_waiter(coordinator, &spec.name, spec.slots)).await
}

/// Returns where the holder of `name` is, right after it has refused an attempt.
fn holder_of(coordinator: &Coordinator, name: &LockName) -> Holder {
    let Some(granted_at) = coordinator.lease_cache.granted_at(name, coordinator.now()) else {
        return Holder::Remote;
    };
    let held = coordinator.env.wall_clock().duration_since(granted_at).unwrap_or_default();
    Holder::Local { held }
}

/// A waiter's retry timing and wait deadline.
struct RetrySchedule {
    wait_ends: Instant,
    /// The number of consecutive failed attempts.
    failures: u32,
    /// The number of consecutive attempts that requested one node's vote first, to avoid a split
    /// vote.
    with_first_node: u32,
    /// The time of the next attempt. `None` until the waiter reaches the head of the queue and a
    /// delay is scheduled.
    next_attempt: Option<Instant>,
    /// The event that triggers the next attempt, or `None` if it is the retry timer.
    cause: Option<WakeCause>,
    /// The earliest time to retry after an error other than "lock is held".
    ///
    /// A release cannot fix such a failure. Without this limit, waiters that reach a quorum but get
    /// no token would wake each other forever.
    not_before: Option<Instant>,
    has_attempted: bool,
    /// Whether a quorum has reported a holder during this wait.
    has_seen_holder: bool,
    /// Whether the last holder that an attempt identified is a resent copy of this request.
    has_seen_copy: bool,
    /// Whether a quorum refused the latest attempt, and no new release has been published since.
    was_refused_since_wake_up: bool,
    /// The waiter's position among the heads at all proxies.
    standing: Standing,
    /// The reference that counts this waiter among the pollers, from its first failure on.
    poller: Option<Arc<()>>,
}

impl RetrySchedule {
    fn new(coordinator: &Coordinator, spec: &AcquireRequest) -> Self {
        Self {
            wait_ends: spec.wait_ends(coordinator.settings.drift),
            failures: 0,
            with_first_node: 0,
            next_attempt: None,
            cause: None,
            not_before: None,
            has_attempted: false,
            has_seen_holder: false,
            has_seen_copy: false,
            was_refused_since_wake_up: false,
            standing: Standing::new(spec.mode, spec.is_semaphore()),
            poller: None,
        }
    }

    fn is_over(&self, coordinator: &Coordinator) -> bool {
        coordinator.env.now() >= self.wait_ends
    }

    /// Records what a failed attempt has shown about the lock.
    fn record_attempt(
        &mut self,
        failure: &AcquireError,
        is_handover: bool,
        coordinator: &Coordinator,
        spec: &AcquireRequest,
    ) {
        let is_contended = matches!(failure, AcquireError::Contended { .. });
        let is_retry = self.has_attempted || !spec.options.waited.is_zero();
        if is_contended && is_retry {
            coordinator.metrics.wait_retry();
        }

        self.has_attempted = true;
        self.has_seen_holder |= failure.shows_holder();
        if failure.shows_holder() || failure.is_by_copy() {
            self.has_seen_copy = failure.is_by_copy();
        }

        if is_contended {
            self.record_holder(holder_of(coordinator, &spec.name), coordinator);
        } else {
            self.standing.on_error();
        }

        // Failures before a handover are irrelevant to the next delay, so reset the backoff.
        if is_handover {
            self.failures = 0;
        }
    }

    fn record_holder(&mut self, holder: Holder, coordinator: &Coordinator) {
        self.standing.on_refusal(holder, coordinator.now() - coordinator.turns.epoch);
    }

    /// Records whether a waiter at another proxy is older than the head of this queue.
    fn record_requests(
        &mut self,
        has_older: bool,
        coordinator: &Coordinator,
        spec: &AcquireRequest,
    ) {
        let now = coordinator.now();
        coordinator.turns.on_requests(&spec.name, has_older, now);
        self.standing.on_requests(has_older, now - coordinator.turns.epoch);
    }

    /// Records a release through any proxy, after which an older waiter elsewhere goes first.
    fn record_release(&mut self, coordinator: &Coordinator, spec: &AcquireRequest) {
        coordinator.turns.update(&spec.name, coordinator.now(), Turn::on_release);
        self.standing.on_release();
    }

    /// Schedules the next attempt after a failure.
    fn on_failure(
        &mut self,
        failure: &AcquireError,
        coordinator: &Coordinator,
        spec: &AcquireRequest,
    ) {
        self.failures += 1;
        self.was_refused_since_wake_up =
            matches!(failure, AcquireError::Contended { settled: true, .. });

        let failures = if self.with_first_node == 0 { self.failures } else { self.with_first_node };
        let poller = self.poller.get_or_insert_with(|| coordinator.wait_queues.pollers.clone());
        let is_subscribed = coordinator.receives_all_releases(&spec.name);
        let pollers = is_subscribed.then_some(Arc::strong_count(poller) - 1);
        let delay = pause(failure, failures, pollers, coordinator.env.random());

        self.not_before = None;
        self.retry_in(delay, coordinator);

        if !matches!(failure, AcquireError::Contended { .. }) {
            self.not_before = self.next_attempt;
        }
    }

    fn retry_in(&mut self, delay: Duration, coordinator: &Coordinator) {
        let at = (coordinator.env.now() + delay).min(self.wait_ends);
        self.next_attempt = Some(self.not_before.map_or(at, |not_before| not_before.max(at)));
    }

    /// Schedules an attempt within `delay`, keeping an earlier one if it is already scheduled.
    fn retry_within(&mut self, delay: Duration, coordinator: &Coordinator) {
        let before = self.next_attempt;
        self.retry_in(delay, coordinator);
        if before.is_some() {
            self.next_attempt = self.next_attempt.min(before);
        }
    }

    /// Chooses whether the next attempt asks all nodes at once or a single node first.
    ///
    /// After a failure, attempts ask one node first to avoid split votes
    /// (`docs/design/protocol/leases.md`, "Split votes").
    fn next_order(&mut self) -> FanOutOrder {
        self.with_first_node = if self.failures == 0 {
            0
        } else {
            (self.with_first_node + 1) % (MAX_ONE_FIRST_ATTEMPTS + 1)
        };
        if self.with_first_node == 0 { FanOutOrder::AllAtOnce } else { FanOutOrder::OneFirst }
    }
}

/// Returns the delay before the next acquire attempt, capped at the holder's remaining TTL.
///
/// `pollers` is the number of waiters that share the polling budget, or `None` if no release
/// notification can be expected.
fn pause(failure: &AcquireError, failures: u32, pollers: Option<usize>, random: u64) -> Duration {
    match failure {
        AcquireError::Contended { retry_after, settled, .. } => {
            // Poll slowly only if a quorum reported the holder. One node's refusal shows little
            // about the others, and a split vote publishes no release.
            let backoff = match pollers {
                Some(pollers) if *settled => fallback_poll(pollers),
                _ => RETRY,
            };
            let delay = backoff.delay(failures, random);
            delay.min(*retry_after + Duration::from_millis(1))
        }
        _ => RETRY.delay(failures, random),
    }
}

/// The next step in a waiter's retry loop.
enum WaiterAction {
    /// Sleep until woken, or until the given time.
    Wait(Option<Instant>),
    /// Run an acquire attempt.
    Attempt(AttemptSource),
    /// Let the waiters at other proxies go first.
    Yield(YieldStep),
    /// Stop waiting and return the failure.
    Fail(AcquireError),
}

/// The origin of a waiter's attempt.
enum AttemptSource {
    /// The previous holder's release has already started it.
    Handover(Arc<VoteCollector>),
    /// The waiter starts it, for this lock or semaphore slot.
    ///
    /// `is_guess` is set for a semaphore whose head knows of no released slot.
    Waiter { slot: LockName, order: FanOutOrder, is_guess: bool },
}

/// Chooses a waiter's next step.
fn next(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireRequest,
    queue: &WaitQueueGuard,
    schedule: &mut RetrySchedule,
) -> WaiterAction {
    if let Some(collector) = queue.take_handover() {
        return WaiterAction::Attempt(AttemptSource::Handover(collector));
    }
    if let Some(cycle) = queue.take_deadlock() {
        return WaiterAction::Fail(AcquireError::Deadlock(cycle));
    }

    if spec.is_semaphore()
        && coordinator.turns.yield_step(&spec.name, coordinator.now()).is_none()
        && let Some(slot) = queue.try_spare()
    {
        let slot = slot_name(&spec.name, slot);
        return WaiterAction::Attempt(AttemptSource::Waiter {
            slot,
            order: FanOutOrder::AllAtOnce,
            is_guess: false,
        });
    }

    let ignores_queue = mutant!("every-waiter-attempts");
    if !queue.has_turn() && !ignores_queue {
        // Earlier waiters are still queued, so this one may not attempt yet.
        if schedule.is_over(coordinator) {
            return WaiterAction::Fail(queue_timeout_failure(coordinator, queue));
        }
        return WaiterAction::Wait(Some(schedule.wait_ends));
    }

    let (cause, order) = apply_wake_reason(coordinator, spec, queue, schedule);
    let now = coordinator.env.now();
    // Keep the cause until the attempt starts, because a delay may come first.
    schedule.cause = cause.or(schedule.cause);
    if schedule.next_attempt.is_some_and(|at| at > now) {
        return WaiterAction::Wait(schedule.next_attempt);
    }

    // The last attempt of a wait never yields, because the caller would be refused a free lock.
    if now < schedule.wait_ends
        && let Some(step) = coordinator.turns.yield_step(&spec.name, now)
    {
        let has_requester = step != YieldStep::Begin;
        if has_requester {
            schedule.standing.on_yield();
        }
        // A yield to a requester counts as a refusal, so the next attempt avoids a split vote.
        schedule.failures = u32::from(has_requester);
        return WaiterAction::Yield(step);
    }

    if !queue.begin_attempt() && !ignores_queue {
        // A handover to this waiter is in flight.
        return WaiterAction::Wait(None);
    }

    let cause = schedule.cause.take();
    if schedule.next_attempt.is_some() {
        coordinator.metrics.woken(cause.unwrap_or(WakeCause::Timer));
    }

    let order = order.unwrap_or_else(|| schedule.next_order());
    let freed = queue.take_freed();
    let slot = match spec.is_semaphore() {
        true => semaphore::first_slot(coordinator, spec, freed),
        false => spec.name.clone(),
    };
    let is_guess = spec.is_semaphore() && freed.is_none();
    WaiterAction::Attempt(AttemptSource::Waiter { slot, order, is_guess })
}

/// Reschedules the next attempt according to why the waiter was woken.
///
/// Returns the wake-up cause for the metrics. Also returns the order in which to contact the nodes,
/// if the cause requires a specific one.
fn apply_wake_reason(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireRequest,
    queue: &WaitQueueGuard,
    schedule: &mut RetrySchedule,
) -> (Option<WakeCause>, Option<FanOutOrder>) {
    match queue.take_reason() {
        // On every node, the attempt is queued behind the local release.
        WakeReason::Released => {
            schedule.record_release(coordinator, spec);
            schedule.retry_in(Duration::ZERO, coordinator);
            (Some(WakeCause::Released), Some(FanOutOrder::AllAtOnce))
        }
        WakeReason::RemoteRelease { from_first_node } => {
            schedule.record_release(coordinator, spec);

            let delay = if from_first_node {
                Duration::ZERO
            } else {
                RELEASE_PROPAGATION_DELAY.delay(1, coordinator.env.random())
            };
            // The other heads yield to the oldest one, so it need not avoid a split vote.
            schedule.failures =
                if schedule.standing.is_next() { 0 } else { schedule.failures.max(1) };
            schedule.was_refused_since_wake_up = false;
            schedule.retry_within(delay, coordinator);
            (Some(WakeCause::RemoteRelease), None)
        }
        // The refusal may have come from nodes that the release had not reached yet.
        WakeReason::ReleasedOnQuorum if schedule.was_refused_since_wake_up => {
            schedule.retry_within(Duration::ZERO, coordinator);
            (Some(WakeCause::RemoteRelease), None)
        }
        WakeReason::SubscriptionChanged if schedule.failures > 0 => {
            schedule.retry_within(Duration::ZERO, coordinator);
            (Some(WakeCause::Listening), None)
        }
        // This waiter has not been refused yet, but the queue's last refusal may be outdated.
        WakeReason::SubscriptionChanged => (None, None),
        WakeReason::ReleasedOnQuorum | WakeReason::None => {
            reuse_last_refusal(coordinator, spec, queue, schedule);
            (None, None)
        }
    }
}

/// Delays a waiter's first attempt if it is expected to fail.
///
/// Called when the waiter has just reached the head of the queue. The prediction comes from the
/// queue's last failure.
fn reuse_last_refusal(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
    queue: &WaitQueueGuard,
    schedule: &mut RetrySchedule,
) {
    if schedule.next_attempt.is_none()
        && !schedule.is_over(coordinator)
        && let Some(refusal) = queue.last_refusal().filter(|refusal| refusal.applies_to(spec))
    {
        let now = coordinator.env.now();
        if refusal.is_after_grant {
            schedule.record_holder(Holder::Local { held: now - refusal.at }, coordinator);
        } else if matches!(refusal.failure, AcquireError::Contended { .. }) {
            schedule.record_holder(holder_of(coordinator, &spec.name), coordinator);
        }

        let failure = refusal.aged(now);
        schedule.has_seen_holder |= failure.shows_holder();
        schedule.on_failure(&failure, coordinator, spec);
    }
}

/// Returns the failure for a waiter that timed out before reaching the head of the queue.
///
/// This is the queue's last refusal, or a generic contention error.
fn queue_timeout_failure(coordinator: &Coordinator, queue: &WaitQueueGuard) -> AcquireError {
    match queue.last_refusal() {
        Some(refusal) => refusal.aged(coordinator.env.now()),
        None => {
            let retry_after = RETRY.delay(1, coordinator.env.random());
            AcquireError::contended_without_holder(retry_after)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::acquire::request::QueuePosition;

    fn contended(settled: bool, retry_after: Duration) -> AcquireError {
        AcquireError::Contended {
            owner: None,
            retry_after,
            settled,
            shared_holders: 0,
            position: QueuePosition::default(),
            name: None,
            by_copy: false,
        }
    }

    #[test]
    fn long_pauses_require_a_known_holder_and_a_subscription() {
        let (long, ms) = (Duration::from_secs(60), Duration::from_millis);
        for random in [0, u64::MAX / 2, u64::MAX] {
            assert!(pause(&contended(true, long), 1, Some(1), random) >= ms(250));
            assert!(pause(&contended(true, long), 9, Some(1), random) <= Duration::from_secs(2));
            // After a split vote or a single node's refusal, no release may ever be published.
            assert!(pause(&contended(false, long), 1, Some(1), random) <= ms(10));
            assert!(pause(&contended(true, long), 1, None, random) <= ms(10));
            assert!(pause(&contended(true, long), 1, Some(12_000), random) >= ms(20_000));
            assert_eq!(
                pause(&contended(true, ms(3)), 9, Some(12_000), random),
                ms(4),
                "the pause is capped at the lease's expiry"
            );
            assert!(pause(&AcquireError::Draining, 9, Some(1), random) <= ms(250));
        }
    }
}
