//! Checks that a server is the expected node of the expected cluster: before a connection is used,
//! and with every probe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::mutant;
use redlockd_engine::nodes::node_identity::{EndpointStatus, IdentityError, IdentityUpdate};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::Reply;
use tokio::time::Instant;
use tracing::warn;

use super::operation_queue::{QueueEntry, Reachability, ReplyHandler};
use super::{NodeLink, RECOVERY_PROBE_INTERVAL};
use crate::node::membership::MembershipHandle;
use crate::node::operation::Function;
use crate::node::wire::identity::{self, ConnectedServer};
use crate::node::{
    BatchReplies, Connection, ConnectionError, LinkError, ReplyMetadata, ServerInfo,
};

/// The shortest interval between two refreshes of the in-use entries. It is just below the default
/// probe interval.
const REFRESH_INTERVAL: Duration = Duration::from_millis(900);

/// The state of one link's identity checks.
#[derive(Default)]
pub(super) struct IdentityCheck {
    /// Whether an identity operation is queued or awaits its reply.
    is_pending: AtomicBool,
    state: Mutex<IdentityCheckState>,
}

#[derive(Default)]
struct IdentityCheckState {
    server: ConnectedServer,
    config_epoch: Option<u64>,
    refreshed_at: Option<Instant>,
    /// Whether the latest operation tried to store an identity.
    has_written: bool,
    /// Whether the last checked server was the wrong one.
    is_refused: bool,
}

impl ReplyHandler for IdentityCheck {
    fn on_reply(&self, _: NodeIndex, _: Reply, _: Option<ReplyMetadata>) {
        self.is_pending.store(false, Ordering::Relaxed);
    }
}

impl NodeLink {
    pub(super) fn identity_checker(&self) -> Option<&MembershipHandle> {
        self.membership.as_ref().filter(|membership| membership.checks_identity())
    }

    /// Returns whether the node's address leads to a server of another cluster or node.
    pub fn has_wrong_server(&self) -> bool {
        self.identity.state.lock().is_refused
    }

    /// Runs one call on a connection that is not in use yet, within the connect timeout.
    pub(super) async fn call_before_use<T>(
        &self,
        call: impl Future<Output = Result<T, ConnectionError>>,
    ) -> Result<T, Reachability> {
        tokio::select! {
            biased;
            result = call => result.map_err(|error| match error {
                ConnectionError::Server(why) => Reachability::Unfit(why),
                ConnectionError::Closed(why) => Reachability::Down(why),
            }),
            () = self.env.sleep_until(self.env.now() + self.timing.connect_timeout) => {
                let timeout = self.describe_timeout(self.timing.connect_timeout);
                Err(Reachability::Down(LinkError::reply_timeout(timeout)))
            }
        }
    }

    /// Waits until the server of a new connection has passed the identity checks.
    pub(super) async fn verify_identity(
        &self,
        connection: &dyn Connection,
        probe: &ServerInfo,
    ) -> Result<(), Reachability> {
        let Some(membership) = self.identity_checker() else { return Ok(()) };
        let server = ConnectedServer::new(connection, &self.address, &probe.run_id);
        let mut config_epoch = connection.placement().and_then(|placement| placement.config_epoch);
        if mutant!("sentinel-epoch-is-ignored") {
            config_epoch = None;
        }

        let mut update = IdentityUpdate::default();
        let (reading, replies) = loop {
            let sent = self.env.now();
            let (reading, replies) =
                self.call_before_use(server.exchange(connection, &update)).await?;
            let has_epoch = update.config_epoch.is_some() && update.expected == reading.text;
            update = IdentityUpdate::default();

            let checked = membership.on_identity(&reading, sent);
            self.identity.state.lock().is_refused =
                checked.as_ref().is_err_and(IdentityError::is_wrong_server);
            match checked {
                Ok(()) if has_epoch || config_epoch.is_none() => break (reading, replies),
                Ok(()) => {
                    update.expected = reading.text;
                    update.config_epoch = config_epoch;
                }
                Err(error) => {
                    if let IdentityError::OtherMajority { .. } = error {
                        self.test_last_endpoint(membership).await;
                    }
                    if let Some(rename) = membership.due_rename() {
                        warn!(node = %self.address, "renaming a server that got another node's name");
                        self.call_before_use(server.exchange(connection, &rename)).await?;
                    }
                    self.wait_for_other_nodes(&error).await?;
                }
            }
        };

        *self.identity.state.lock() =
            IdentityCheckState { server, config_epoch, ..IdentityCheckState::default() };

        let Some(record) = reading.record else { return Ok(()) };
        let is_moved = record.run_id != probe.run_id;
        let is_proven = is_moved
            && probe.replication.was_replica
            && self.await_failover_proof(membership, connection, replies.record).await?;
        let may_be_stale = record.recovery.is_some() || (is_moved && !is_proven);
        self.withholds_renewals.store(may_be_stale, Ordering::Relaxed);
        Ok(())
    }

    /// Finds out whether the node's previous server is stopped, for the next identity check.
    async fn test_last_endpoint(&self, membership: &MembershipHandle) {
        let Some(endpoint) = membership.update(|view, node| view.endpoint_to_test(node)) else {
            return;
        };
        let test =
            self.call_before_use(async { Ok(self.node.test_endpoint(&endpoint).await) }).await;
        let status = test.unwrap_or(EndpointStatus::Silent);

        let now = membership.elapsed(self.env.now());
        membership.update(|view, _| view.on_endpoint_tested(endpoint, status, now));
    }

    /// Waits until the check is worth repeating. Fails if the server is the wrong one, so that its
    /// address is resolved again.
    async fn wait_for_other_nodes(&self, error: &IdentityError) -> Result<(), Reachability> {
        let unfit = Reachability::Unfit(error.to_string().into());
        if error.is_wrong_server() {
            return Err(unfit);
        }
        if *error != IdentityError::Starting {
            self.set_reach(unfit);
        }
        tokio::select! {
            biased;
            () = self.probe_requested() => {}
            () = self.env.sleep_until(self.env.now() + RECOVERY_PROBE_INTERVAL) => {}
        }
        Ok(())
    }

    /// Records a failed connection attempt. A refused server keeps its reading.
    pub(super) fn on_open_failed(&self, reach: &Reachability) {
        self.identity.state.lock().is_refused &= matches!(reach, Reachability::Unfit(_));
        if let Some(membership) = self.identity_checker()
            && !self.has_wrong_server()
        {
            membership.update(|view, node| view.on_connect_failed(node));
        }
    }

    /// Queues the identity operation of a probe, unless one is pending.
    pub(super) fn queue_identity_check(&self, now: Instant) {
        let Some(membership) = self.identity_checker() else { return };
        if self.identity.is_pending.swap(true, Ordering::Relaxed) {
            return;
        }

        let mut update = membership.due_identity_update(now);
        {
            let mut state = self.identity.state.lock();
            if state.refreshed_at.is_none_or(|at| now >= at + REFRESH_INTERVAL) {
                update.in_use = membership.own_in_use_entries(self.timing.probe_interval);
                state.refreshed_at = if update.in_use.is_empty() { None } else { Some(now) };
            }
            update.config_epoch = state.config_epoch;
            state.has_written = update.new.is_some();
        }

        self.queue.submit(identity::operation(&update), self.identity.clone(), now);
    }

    /// Checks the identity in the replies to `batch`, and returns whether there was one. After
    /// `Err`, the replies must be discarded and the connection closed.
    pub(super) fn check_identity(
        &self,
        batch: &[QueueEntry],
        replies: &BatchReplies,
        sent: Instant,
    ) -> Result<bool, Arc<str>> {
        if !self.identity.is_pending.load(Ordering::Relaxed) {
            return Ok(false);
        }

        let index = batch.iter().position(|it| it.op.function() == Some(Function::UpdateIdentity));
        let reading =
            index.and_then(|at| self.identity.state.lock().server.decode(replies, at).ok());
        let Some((membership, reading)) = self.identity_checker().zip(reading) else {
            return Ok(false);
        };
        membership.on_identity(&reading, sent).map(|()| true).map_err(|why| why.to_string().into())
    }

    /// Stores the identity without waiting for the next probe, unless the last check tried that.
    pub(super) fn store_identity_if_due(&self, now: Instant) {
        let has_written = self.identity.state.lock().has_written;
        if !has_written
            && let Some(membership) = self.identity_checker()
            && membership.due_identity_update(now).new.is_some()
        {
            self.queue_identity_check(now);
        }
    }
}
