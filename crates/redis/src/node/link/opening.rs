//! Opens a link's connection, and checks that its server can be used.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use redlockd_engine::membership::preflight::FailureCause;
use redlockd_engine::nodes::membership_record::ANONYMOUS;
use redlockd_engine::nodes::node_identity::EndpointStatus;

use super::NodeLink;
use super::operation_queue::Reachability;
use crate::node::{
    Connection, ConnectionError, DiscoveredPrimary, HashSlotProblem, LinkError, ServerInfo,
};

/// The number of connection attempts that can start while a reconnect hangs.
const MAX_HEDGED_ATTEMPTS: u32 = 3;

type ProbedConnection = (Box<dyn Connection>, ServerInfo);

impl NodeLink {
    /// Connects to the Redis server and checks that it can serve as a node. The error says whether
    /// it is unreachable or unsuitable.
    ///
    /// `follows_disconnect` is true for the first call after a connection has ended.
    pub(super) async fn open(
        &self,
        follows_disconnect: bool,
    ) -> Result<Box<dyn Connection>, Reachability> {
        let started = self.env.now();
        let is_hedged = follows_disconnect && self.node.may_be_load_balanced();
        let opened = tokio::select! {
            biased;
            opened = self.connect_and_probe() => {
                opened.map_err(|error| Reachability::Down(error.into()))
            }
            Some(opened) = self.run_hedged_attempts(), if is_hedged => Ok(opened),
            () = self.env.sleep_until(started + self.timing.connect_timeout) => {
                let timeout = self.describe_timeout(self.timing.connect_timeout);
                let message = format!("the Redis connection attempt timed out after {timeout}");
                let error = LinkError::new(FailureCause::Timeout, message);
                Err(Reachability::Down(self.node.explain_timeout(error)))
            }
        };

        // An unreachable slot may have moved to a primary of its own.
        if opened.is_err()
            && self.state().is_slot
            && let Some(membership) = &self.membership
        {
            membership.update(|view, node| view.on_slot(node, false));
        }
        let (connection, probe) = opened?;

        // The eviction check writes, so it waits until the server's cluster and policy are known.
        connection.tolerate_evictions(true);
        if let Some(membership) = &self.membership {
            membership.on_backlog_ttl(connection.backlog_ttl());
        }

        if let Some(placement) = connection.placement() {
            self.validate_placement(placement)?;
        }
        self.validate_server(&probe, self.env.now() - started)?;
        self.verify_identity(&*connection, &probe).await?;
        self.register_server(&probe)?;
        if let Some(membership) = &self.membership {
            membership.on_first_probe(&probe.settings, &connection.server_state(), started);
        }

        connection.on_accepted();
        self.report_evictions(&*connection, started);
        Ok(connection)
    }

    async fn connect_and_probe(&self) -> Result<ProbedConnection, ConnectionError> {
        let connection = self.node.connect().await?;
        let probe = connection.probe().await?;
        Ok((connection, probe))
    }

    /// Spreads hedged attempts over the connect timeout, and returns the first to reach a primary.
    /// Returns `None` if all have failed.
    ///
    /// A load balancer can assign a connection to a server that has just crashed. That connection
    /// hangs, although a later one would reach the promoted replica.
    async fn run_hedged_attempts(&self) -> Option<ProbedConnection> {
        let started = self.env.now();
        let interval = self.timing.connect_timeout / (MAX_HEDGED_ATTEMPTS + 1);
        let attempt = |number: u32| async move {
            self.env.sleep_until(started + number * interval).await;
            self.connect_and_probe().await
        };

        let mut attempts: FuturesUnordered<_> = (1..=MAX_HEDGED_ATTEMPTS).map(attempt).collect();
        while let Some(result) = attempts.next().await {
            // A failure must not end the original attempt, which may only be slow.
            if let Ok((connection, probe)) = result
                && probe.unusable_reason().is_none()
            {
                return Some((connection, probe));
            }
        }
        None
    }

    /// Returns whether every known address of the node refuses connections. Unlike silence, that shows
    /// that its server is stopped.
    pub async fn is_stopped(&self) -> bool {
        let primary = self.primary();
        let test = async {
            // The primary can outlive the Sentinels or cluster members in the URL.
            if let Some(primary) = &primary
                && self.node.test_endpoint(primary).await != EndpointStatus::Refusing
            {
                return Ok(false);
            }
            Ok(self.node.refuses_connections().await)
        };

        !self.is_up() && self.call_before_use(test).await == Ok(true)
    }

    /// Returns the `master_replid` of the node's last server, or `None` unless that is a replica.
    pub async fn followed_replid(&self) -> Option<Arc<str>> {
        if self.is_up() {
            return None;
        }

        let probe = async { Ok(self.node.probe_last_server().await) };
        let server = self.call_before_use(probe).await.ok()??;
        (&*server.role != "master").then_some(server.replication.replid)
    }

    fn validate_placement(&self, placement: &DiscoveredPrimary) -> Result<(), Reachability> {
        self.state().primary = Some(placement.primary.clone());
        self.state().is_slot = placement.is_slot;

        let is_shared = matches!(placement.problem, Some(HashSlotProblem::SharedPrimary { .. }));
        if let Some(membership) = &self.membership {
            membership.update(|view, node| match placement.is_slot {
                true => view.on_slot(node, is_shared),
                false => view.on_discovered(node),
            });
            if let Some(timeout) = placement.node_timeout {
                membership.update(|view, node| view.on_cluster_node_timeout(node, timeout));
            }
        }

        match placement.problem {
            None => Ok(()),
            Some(problem) if problem.is_temporary() => {
                Err(Reachability::Down(problem.to_string().into()))
            }
            Some(problem) => Err(Reachability::Unfit(problem.to_string().into())),
        }
    }

    fn validate_server(&self, probe: &ServerInfo, took: Duration) -> Result<(), Reachability> {
        let restarted = {
            let mut state = self.state();
            let restarted = state.probe.as_ref().is_some_and(|old| old.run_id != probe.run_id);
            state.restarts += u64::from(restarted);
            if restarted {
                state.losses.on_new_process();
            }
            state.probe = Some(probe.clone());
            state.probed = Some(self.env.now());
            state.last_reply = None;
            restarted
        };

        // A refused server is tried again about once a second, which must not fill the log.
        if restarted || !self.has_wrong_server() {
            self.observer.on_probe(probe, took, restarted);
        }

        // A conflict with the policy leaves the connection open, so that the policy can be changed.
        if *probe.run_id == *ANONYMOUS
            && let Some(membership) = &self.membership
            && let Some(conflict) = membership.update(|view, _| view.excludes_anonymous_servers())
        {
            return Err(Reachability::Unfit(conflict.to_string().into()));
        }
        probe.unusable_reason().map_or(Ok(()), |why| Err(Reachability::Unfit(why.into())))
    }

    /// Passes the server to the membership view, unless another node is the same server.
    fn register_server(&self, probe: &ServerInfo) -> Result<(), Reachability> {
        let now = self.env.now();
        let Some(membership) = &self.membership else { return Ok(()) };
        let Some(duplicate) = membership.on_connected(&self.address, probe, now) else {
            return Ok(());
        };

        let why = format!(
            "this node is the same server as {duplicate} (run_id {}) and would vote twice; list \
             each server only once",
            probe.run_id
        );
        Err(Reachability::Unfit(why.into()))
    }
}
