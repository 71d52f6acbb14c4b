//! Sends batches of operations to a Redis node, and handles their failures.
//!
//! Includes the node's circuit breaker and the retries of lock releases.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use redlockd_engine::lease::validity::vote_timeout;
use redlockd_engine::mutant;
use redlockd_engine::voting::reply::NodeErrorKind;
use tokio::time::Instant;

use super::operation_queue::{QueueEntry, Reachability};
use super::{CallTimeoutState, NodeLink};
use crate::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, LinkError, Operation,
};

/// The interval between retries while a Redis server rejects every call with an error.
const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The number of consecutive timeouts that opens a node's circuit breaker. The node then receives
/// only health checks until it responds to one in time.
const BREAKER_THRESHOLD: u32 = 3;

/// The interval between health checks while a node's circuit breaker is open. It is short enough
/// that a recovered node is used again within a second.
const SUSPENDED_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of network round trips that one batch of operations may take (see
/// [`BatchRoundTripLimit`]).
const MAX_ROUND_TRIPS: u32 = 3;

/// The minimum interval between checks for data loss (a failover or evicted keys).
///
/// Once it has passed, the next call that grants or extends a lease, or takes fencing tokens,
/// includes a check.
///
/// The interval applies to a server without a replica or an eviction policy, which cannot plausibly
/// gain one and lose data between two checks. Other servers are checked in every call.
const DATA_LOSS_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl NodeLink {
    pub(super) fn is_suspended(&self) -> bool {
        self.consecutive_timeouts.load(Ordering::Relaxed) >= BREAKER_THRESHOLD
    }

    /// Sends only health checks to the node until it answers one in time, or answers while the
    /// quorum needs it. Fails if the connection closes.
    pub(super) async fn probe_until_responsive(
        &self,
        connection: &dyn Connection,
        closed: &mut BoxFuture<'static, Arc<str>>,
    ) -> Result<(), LinkError> {
        self.set_reach(Reachability::Suspended);
        loop {
            let probed_at = self.env.now();
            match self.bounded_call(connection, closed, &[]).await {
                Err(ConnectionError::Closed(why)) => return Err(why),
                // Even an error closes the breaker.
                _ if self.env.now() - probed_at <= self.timing.call_timeout
                    || self.is_needed(probed_at) =>
                {
                    self.consecutive_timeouts.store(0, Ordering::Relaxed);
                    return Ok(());
                }
                _ => self.env.sleep_until(probed_at + SUSPENDED_PROBE_INTERVAL).await,
            }
        }
    }

    /// Fails every operation of a batch that the server rejected as a whole.
    ///
    /// Their results are reported as unknown, because the script might have failed halfway and kept
    /// its earlier writes.
    pub(super) fn fail_rejected_batch(&self, batch: &[QueueEntry], error: Arc<str>) {
        self.fail_batch(batch, &NodeErrorKind::ServerError(error), true);
    }

    /// Retries the lock releases in `rejected`, then waits until the circuit breaker is closed.
    ///
    /// Call this only while no call is in flight. Fails if the connection is no longer usable.
    pub(super) async fn recover(
        &self,
        connection: &dyn Connection,
        closed: &mut BoxFuture<'static, Arc<str>>,
        rejected: Vec<QueueEntry>,
    ) -> Result<(), LinkError> {
        if !rejected.is_empty() {
            self.handle_rejected_call(connection, closed, rejected).await?;
        }
        if self.is_suspended() {
            self.probe_until_responsive(connection, closed).await?;
            self.set_reach(Reachability::Up);
        }
        Ok(())
    }

    /// Puts the lock releases from a failed batch back in the queue. Unlike other operations,
    /// releases are safe to repeat.
    pub(super) fn requeue_releases(&self, batch: Vec<QueueEntry>) {
        self.queue
            .requeue_entries(batch.into_iter().filter_map(QueueEntry::into_release).collect());
    }

    /// Handles a batch that the server rejected as a whole, and retries the lock releases in it.
    ///
    /// If an empty call fails too (another program's script is running, or a permission is
    /// missing), the releases stay queued until the server recovers. Otherwise an operation in the
    /// batch was the cause, such as a forbidden key, and the releases are retried without the rest.
    async fn handle_rejected_call(
        &self,
        connection: &dyn Connection,
        closed: &mut BoxFuture<'static, Arc<str>>,
        batch: Vec<QueueEntry>,
    ) -> Result<(), LinkError> {
        match self.bounded_call(connection, closed, &[]).await {
            Ok(_) => {
                let releases: Vec<QueueEntry> =
                    batch.into_iter().filter_map(QueueEntry::into_release).collect();
                if releases.is_empty() {
                    Ok(())
                } else {
                    self.bisect_releases(connection, closed, releases).await
                }
            }
            Err(error) => {
                self.requeue_releases(batch);
                match error {
                    ConnectionError::Closed(why) => Err(why),
                    refused => self.await_recovery(connection, closed, refused).await,
                }
            }
        }
    }

    /// Sends a batch of lock releases. If the server rejects the batch, retries each half
    /// separately to find the offending releases.
    ///
    /// A release that is rejected on its own is dropped, unless the server accepts no writes at all.
    async fn bisect_releases(
        &self,
        connection: &dyn Connection,
        closed: &mut BoxFuture<'static, Arc<str>>,
        releases: Vec<QueueEntry>,
    ) -> Result<(), LinkError> {
        let mut parts = vec![releases];
        while let Some(mut part) = parts.pop() {
            let ops: Vec<&Operation> = part.iter().map(|entry| &*entry.op).collect();
            let sent_at = self.env.now();
            match self.bounded_call(connection, closed, &ops).await {
                Ok(replies) => self.deliver(&part, replies, sent_at, self.env.now()),
                Err(ConnectionError::Closed(why)) => {
                    parts.push(part);
                    self.requeue_releases(parts.into_iter().rev().flatten().collect());
                    return Err(why);
                }
                Err(refused) if part.len() < 2 => {
                    let error = refused.to_string();
                    self.refused_releases.keep(&part[0].op, part[0].posted_at, &error);
                    self.observer.on_error(NodeErrorKind::ServerError(error.into()).label());
                }
                Err(_) => {
                    let rest = part.split_off(part.len() / 2);
                    parts.extend([rest, part]);
                }
            }
        }
        Ok(())
    }

    /// Sends empty batches as health checks until the server accepts one. Fails if the connection
    /// closes.
    async fn await_recovery(
        &self,
        connection: &dyn Connection,
        closed: &mut BoxFuture<'static, Arc<str>>,
        mut refused: ConnectionError,
    ) -> Result<(), LinkError> {
        loop {
            self.set_reach(Reachability::Unfit(refused.to_string().into()));
            self.env.sleep_until(self.env.now() + REFUSAL_RETRY_INTERVAL).await;
            match self.bounded_call(connection, closed, &[]).await {
                Ok(_) => {
                    self.set_reach(Reachability::Up);
                    return Ok(());
                }
                Err(ConnectionError::Closed(why)) => return Err(why),
                Err(error) => refused = error,
            }
        }
    }

    /// Sends `ops` to the node and waits for the reply, with a timeout. Used for health checks and
    /// for retrying lock releases.
    ///
    /// A timeout fails the queued operations as usual, but does not count towards the circuit
    /// breaker.
    async fn bounded_call(
        &self,
        connection: &dyn Connection,
        closed: &mut BoxFuture<'static, Arc<str>>,
        ops: &[&Operation],
    ) -> Result<BatchReplies, ConnectionError> {
        let was_up = self.queue.reach() == Reachability::Up;
        self.apply_data_loss_policy(connection);
        let call = connection.execute(ops, BatchRoundTripLimit::OneRoundTrip);
        let call = self.wait_for(call, &[], self.env.now(), || {
            if was_up {
                self.set_reach(Reachability::Silent);
            }
        });
        let (stage, outcome) = tokio::select! {
            biased;
            finished = call => finished,
            why = closed => return Err(ConnectionError::Closed(why.into())),
        };

        if was_up
            && stage == CallTimeoutState::Overdue
            && !matches!(outcome, Err(ConnectionError::Closed(_)))
        {
            self.set_reach(Reachability::Up);
        }
        outcome
    }

    /// Sends one batch and waits for its replies.
    ///
    /// After the call timeout, operations can fail with an unknown result, but this keeps waiting
    /// for the late replies.
    pub(super) async fn call(
        &self,
        connection: &dyn Connection,
        batch: Arc<Vec<QueueEntry>>,
        sent_at: Instant,
    ) -> Result<BatchReplies, ConnectionError> {
        let ops: Vec<&Operation> = batch.iter().map(|entry| &*entry.op).collect();
        self.apply_data_loss_policy(connection);
        if self.is_data_loss_check_due(&ops, sent_at) {
            connection.request_data_loss_check();
        }

        let call = connection.execute_overlapping(&ops, self.round_trip_limit(&ops));
        let (stage, outcome) =
            self.wait_for(call, &batch, sent_at, || self.on_call_timeout()).await;

        if !matches!(outcome, Err(ConnectionError::Closed(_))) {
            self.record_response(stage, sent_at);
        }
        self.report_evictions(connection, sent_at);
        outcome
    }

    /// Reports the evictions that the connection's `INFO` replies have revealed.
    pub(super) fn report_evictions(&self, connection: &dyn Connection, now: Instant) {
        // The counter server stores no locks.
        if self.membership.is_some()
            && let Some(total) = connection.evicted_keys()
        {
            let keys = self.state().losses.on_evicted_keys(total, now);
            self.observer.on_evictions(keys);
            self.marks_holds.store(connection.marks_holds(), Ordering::Relaxed);
        }
    }

    fn apply_data_loss_policy(&self, connection: &dyn Connection) {
        let membership = self.membership.as_ref();
        connection.tolerate_evictions(membership.is_some_and(|it| it.tolerates_evictions()));
        let is_only_node = membership.is_some_and(|it| it.quorum().listed() == 1);
        connection.set_only_node(is_only_node && !mutant!("only-node-is-not-opaque"));
    }

    /// Returns whether a call with `ops` must check for data loss. If so, restarts the interval.
    fn is_data_loss_check_due(&self, ops: &[&Operation], now: Instant) -> bool {
        let last_check = &mut self.state().last_check;
        let is_due = last_check.is_none_or(|last| now >= last + DATA_LOSS_CHECK_INTERVAL)
            && ops
                .iter()
                .any(|op| op.granted_ttl().is_some() || matches!(op, Operation::Tokens { .. }));
        if is_due {
            *last_check = Some(now);
        }
        is_due
    }

    /// Returns how many network round trips this batch may use, based on the node's latest response
    /// time.
    ///
    /// More than one is allowed only if `MAX_ROUND_TRIPS` round trips fit within both the call
    /// timeout and the vote deadline of every acquire.
    fn round_trip_limit(&self, ops: &[&Operation]) -> BatchRoundTripLimit {
        let votes_within = ops.iter().filter_map(|op| match op {
            Operation::Acquire { ttl, .. } | Operation::AcquireShared { ttl, .. } => {
                Some(vote_timeout(*ttl))
            }
            _ => None,
        });
        let time = votes_within.chain([self.timing.call_timeout]).min();
        match (self.state().round_trip, time) {
            (Some(took), Some(time)) if MAX_ROUND_TRIPS * took <= time => {
                BatchRoundTripLimit::RoundTrips
            }
            _ => BatchRoundTripLimit::OneRoundTrip,
        }
    }
}
