//! The send loop of one connection: starts calls, delivers their results and schedules probes.
//!
//! A server with low latency has only one batch in flight, because an extra call costs the server
//! more time than 30 extra operations within a call. The operations that arrive meanwhile form the
//! next batch.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use futures::future::BoxFuture;
use redlockd_engine::voting::reply::NodeErrorKind;
use tokio::time::Instant;

use super::NodeLink;
use super::concurrent_batches::{KeysInFlight, NetworkLatency};
use super::operation_queue::{QueueEntry, Reachability};
use crate::node::wire::script_args::MAX_BATCH;
use crate::node::{BatchReplies, Connection, ConnectionError, LinkError};

type CallResult = Result<BatchReplies, ConnectionError>;

/// A batch that has been sent and is awaiting its replies.
struct SentBatch {
    /// The batch's operations. The call's future holds the only other reference to them.
    entries: Arc<Vec<QueueEntry>>,
    sent_at: Instant,
}

impl SentBatch {
    fn into_entries(self) -> Vec<QueueEntry> {
        Arc::into_inner(self.entries).expect("the call's future has been dropped")
    }
}

/// The batches of one connection that are not finished yet, in the order in which they were sent.
#[derive(Default)]
struct UnfinishedBatches<'a> {
    sent: Vec<SentBatch>,
    /// The pending call of each batch in `sent`, in the same order.
    calls: Vec<BoxFuture<'a, CallResult>>,
    /// The operations of the batches that the server rejected.
    ///
    /// The lock releases among them are retried once no call is in flight. Nothing else is sent
    /// until then.
    rejected: Vec<QueueEntry>,
}

impl NodeLink {
    /// Sends batches until the connection closes or must be replaced, and returns the reason.
    pub(super) async fn serve(&self, connection: &dyn Connection) -> LinkError {
        let mut open = UnfinishedBatches::default();
        let Err(why) = self.send_batches(connection, &mut open).await;
        self.is_distant.store(false, Ordering::Relaxed);
        self.state().in_flight = 0;

        // The remaining replies must not count, because the reason may be a failover.
        drop(open.calls);
        let unanswered: Vec<QueueEntry> =
            open.sent.into_iter().flat_map(SentBatch::into_entries).collect();
        self.fail_batch(&unanswered, &NodeErrorKind::ConnectionLost(why.message.clone()), true);
        self.requeue_releases(unanswered);
        self.requeue_releases(open.rejected);
        why
    }

    async fn send_batches<'a>(
        &'a self,
        connection: &'a dyn Connection,
        open: &mut UnfinishedBatches<'a>,
    ) -> Result<!, LinkError> {
        let mut closed = connection.closed();
        if self.is_suspended() {
            self.probe_until_responsive(connection, &mut closed).await?;
        }
        self.set_reach(Reachability::Up);
        self.must_reconnect.store(false, Ordering::Relaxed);

        let mut next_probe = self.env.sleep_until(self.env.now());
        let mut latency = NetworkLatency::new(self.env.now());
        loop {
            let is_distant = connection.allows_overlap() && latency.is_distant();
            self.is_distant.store(is_distant, Ordering::Relaxed);
            let may_send = open.sent.is_empty()
                || (is_distant && open.rejected.is_empty() && !self.is_suspended());
            let next_batch = async {
                match is_distant {
                    true => self.next_overlapping_batch(&open.sent, &latency).await,
                    false => self.queue.next_entries(MAX_BATCH).await,
                }
            };

            tokio::select! {
                biased;
                (index, result) = first_finished(&mut open.calls) => {
                    let sent_at = open.sent[index].sent_at;
                    let now = self.env.now();
                    self.finish_call(open, index, result, now)?;
                    if open.sent.is_empty() {
                        self.recover(connection, &mut closed, std::mem::take(&mut open.rejected)).await?;
                    }

                    if self.must_reconnect.load(Ordering::Relaxed) {
                        return Err("the other nodes report that a newer server has replaced this node; reconnecting to \
                             resolve its hostname again".into());
                    }
                    latency.record(sent_at, now);
                }
                why = &mut closed => return Err(why.into()),
                // Poll before the batches, or a busy node would never be probed. The probe only
                // queues operations for the next batch.
                () = &mut next_probe, if may_send => next_probe = self.queue_probe(),
                () = self.probe_requested(), if may_send => {
                    if self.membership.is_none() {
                        return Err("the counter server may have been replaced; reconnecting to resolve its hostname again".into());
                    }
                    next_probe = self.queue_probe();
                }
                batch = next_batch, if may_send => self.start_call(connection, open, batch),
            }
        }
    }

    fn start_call<'a>(
        &'a self,
        connection: &'a dyn Connection,
        open: &mut UnfinishedBatches<'a>,
        mut batch: Vec<QueueEntry>,
    ) {
        if self.withholds_renewals.load(Ordering::Relaxed) {
            self.refuse_renewals(&mut batch);
        }

        let entries = Arc::new(batch);
        let sent_at = self.env.now();
        self.state().in_flight += entries.len();
        open.calls.push(Box::pin(self.call(connection, entries.clone(), sent_at)));
        open.sent.push(SentBatch { entries, sent_at });
    }

    /// Delivers the result of the call at `index`, and removes its batch from those in flight.
    ///
    /// Fails if the connection is no longer usable. The batch then stays in `open`.
    fn finish_call(
        &self,
        open: &mut UnfinishedBatches<'_>,
        index: usize,
        result: CallResult,
        now: Instant,
    ) -> Result<(), LinkError> {
        let result = match result {
            Ok(replies) => Ok(replies),
            Err(ConnectionError::Server(error)) => Err(error),
            Err(ConnectionError::Closed(why)) => return Err(why),
        };
        let has_identity = match (&result, &open.sent[index]) {
            (Ok(replies), batch) => self.check_identity(&batch.entries, replies, batch.sent_at)?,
            (Err(_), _) => false,
        };

        drop(open.calls.remove(index));
        let batch = open.sent.remove(index);
        self.state().in_flight -= batch.entries.len();
        self.record_round_trip(batch.entries.len(), batch.sent_at, now);

        match result {
            Ok(replies) => self.deliver(&batch.entries, replies, batch.sent_at, now),
            Err(error) => {
                self.fail_rejected_batch(&batch.entries, error);
                open.rejected.append(&mut batch.into_entries());
            }
        }

        if has_identity {
            self.store_identity_if_due(now);
        }
        Ok(())
    }

    /// Waits for a batch that can be sent while the batches in `sent` are still in flight.
    ///
    /// Used for high-latency servers. Never returns if the next batch conflicts with one in `sent`.
    /// Cancel safe.
    ///
    /// If any operation conflicts, the whole batch waits. Sending only the operations before the
    /// conflict would make the batches ever smaller while clients reuse their keys.
    async fn next_overlapping_batch(
        &self,
        sent: &[SentBatch],
        latency: &NetworkLatency,
    ) -> Vec<QueueEntry> {
        let Some(latest) = sent.last() else { return self.queue.next_entries(MAX_BATCH).await };
        let operations = sent.iter().map(|batch| batch.entries.len()).sum();
        let Some(pause) = latency.pause(sent.len(), operations) else { return pending().await };
        if latest.sent_at + pause > self.env.now() {
            self.env.sleep_until(latest.sent_at + pause).await;
        }

        loop {
            self.queue.wait_for_entry().await;
            // Let the other ready tasks add their operations to this batch.
            tokio::task::yield_now().await;

            let keys = KeysInFlight::of(
                sent.iter().flat_map(|batch| batch.entries.iter()).map(|entry| &*entry.op),
            );
            let Some(keys) = keys else { return pending().await };
            match self.queue.take_if_all(MAX_BATCH, |op| keys.allows(op)) {
                None => return pending().await,
                // All its entries were cancelled.
                Some(batch) if batch.is_empty() => {}
                Some(batch) => return batch,
            }
        }
    }
}

/// Waits until one of `calls` has finished, and returns its index and result. Polls them in order,
/// so that they write their commands in order.
async fn first_finished(calls: &mut [BoxFuture<'_, CallResult>]) -> (usize, CallResult) {
    poll_fn(|context| {
        for (index, call) in calls.iter_mut().enumerate() {
            if let Poll::Ready(result) = call.as_mut().poll(context) {
                return Poll::Ready((index, result));
            }
        }
        Poll::Pending
    })
    .await
}
