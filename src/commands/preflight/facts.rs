//! Inspects the servers of one node group, and collects the facts that the engine's rules read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::membership::listed_key_prefixes;
use redlockd_engine::membership::preflight::{
    ConfigFacts, FailedStep, Failure, GroupFacts, NodeFacts, Placement, ServerFacts, SlotProblem,
};
use redlockd_engine::nodes::node_identity::ClusterId;
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::address::topology::OWN_SENTINEL_ADDRESSES;
use redlockd_redis::node::connect::redis::RedisNode;
use redlockd_redis::node::{ConnectionStep, DiscoveredPrimary, HashSlotProblem, LinkError};
use redlockd_redis::tls::TlsError;

use super::correction::Correction;
use super::inspection::{INSPECT_TIMEOUT, Inspection, ObservedServerState, inspect_server};
use super::membership::StoredMembership;
use crate::config::ProxyConfig;

/// The properties that a report shows beside the facts, for all groups inspected so far.
#[derive(Debug, Default)]
pub(super) struct ServerDetails {
    /// The addresses of the standby Redis nodes, which take no part in quorums.
    ///
    /// They are in the proxy's configuration, but not in the cluster's stored node list.
    pub standby: Vec<Arc<str>>,
    /// The Redis key prefixes that proxies have registered on each lock node, by node address.
    pub prefixes: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    /// The location of the current primary of each Redis Cluster or Sentinel node, by node name.
    pub placements: BTreeMap<Arc<str>, Placement>,
    /// The cluster ID that each lock node stores, by node address.
    pub cluster_ids: BTreeMap<Arc<str>, ClusterId>,
}

impl ServerDetails {
    fn add(&mut self, server: &InspectedServer) {
        let address = &server.label;
        if let Some(primary) = &server.primary {
            self.placements.insert(address.clone(), placement(primary));
        }

        if server.votes
            && let Some(observed) = server.observed()
        {
            self.prefixes.insert(address.clone(), listed_key_prefixes(&observed.replies.record));
            if let Some(reading) = &observed.identity
                && let Some(id) = reading.identity.cluster
            {
                self.cluster_ids.insert(address.clone(), id);
            }
        }
    }
}

/// The result of the inspection of one node group, before any rule is applied.
pub(super) struct InspectedGroup {
    pub facts: GroupFacts,
    pub membership: StoredMembership,
    /// The change that the servers' replies show the configuration to need first, if any.
    pub correction: Option<Correction>,
    /// Whether a cluster has reserved tokens on the counter server.
    pub has_used_counter: bool,
    /// The servers' longest `cluster-node-timeout`, or zero.
    pub node_timeout: Duration,
}

impl InspectedGroup {
    /// Inspects the one group that `config` describes, and adds its servers to `details`.
    pub(super) async fn inspect(
        config: &ProxyConfig,
        details: &mut ServerDetails,
    ) -> Result<Self, TlsError> {
        let inspected = inspect_servers(config).await?;
        for server in &inspected {
            details.add(server);
        }

        let nodes = inspected.iter().filter(|server| server.votes);
        let observed = Vec::from_iter(nodes.map(InspectedServer::observed));
        let membership = StoredMembership::of(config, &observed);

        let mut servers = Vec::new();
        for (index, server) in inspected.iter().enumerate() {
            let mut node = NodeFacts::default();
            if server.votes {
                node = membership.node_facts(index, &server.label, config);
                if membership.view.is_standby(index) {
                    details.standby.push(server.label.clone());
                }
            }
            servers.push(server.facts(node, details));
        }

        let correction =
            Correction::find(&servers, details.placements.values(), &observed, &membership.view);
        let counter = servers.iter().find(|server| !server.votes);
        let stored = membership.stored_facts(counter, config);
        let mut states = inspected.iter().filter_map(InspectedServer::observed);
        let timeouts = inspected.iter().filter_map(|server| server.primary.as_ref()?.node_timeout);
        Ok(Self {
            facts: GroupFacts { servers, config: config_facts(config), stored },
            membership,
            correction,
            has_used_counter: states.any(|server| server.is_used_counter),
            node_timeout: timeouts.max().unwrap_or_default(),
        })
    }
}

fn config_facts(config: &ProxyConfig) -> ConfigFacts {
    ConfigFacts {
        group: config.group.clone(),
        timeout: config.nodes.timeout,
        failover_margin: config.nodes.failover_margin,
        key_prefix: config.nodes.key_prefix.as_str().into(),
        policy: config.nodes.on_data_loss,
        allow_unsafe: config.allow_unsafe.clone(),
    }
}

/// Inspects the servers of one group, and returns their results in configuration order.
async fn inspect_servers(config: &ProxyConfig) -> Result<Vec<InspectedServer>, TlsError> {
    let tls = config.load_tls().await?;
    let nodes = config.nodes.addresses.clone().into_iter().map(|address| (address, true));
    let counter = config.fencing.address.clone().map(|address| (address, false));

    let mut inspections = Vec::new();
    for (address, votes) in nodes.chain(counter) {
        let node = RedisNode::new(&address, tls.clone(), INSPECT_TIMEOUT, votes)
            .with_small_buffer()
            .ignoring_eviction();
        inspections.push(InspectedServer::inspect(node, address, config, votes));
    }
    Ok(join_all(inspections).await)
}

/// The result of one server's inspection.
struct InspectedServer {
    address: ServerAddress,
    label: Arc<str>,
    votes: bool,
    inspection: Result<Inspection, LinkError>,
    primary: Option<DiscoveredPrimary>,
    /// A description of each listed Sentinel that names no primary, although a majority does.
    failed_sentinels: Vec<String>,
}

impl InspectedServer {
    async fn inspect(
        node: RedisNode,
        address: ServerAddress,
        config: &ProxyConfig,
        votes: bool,
    ) -> Self {
        let label = Arc::<str>::from(address.label());
        let mut primary = None;
        let inspection = inspect_server(&node, &label, config, votes, &mut primary).await;

        let failed_sentinels = match primary {
            Some(_) => node.failed_sentinels().await,
            None => Vec::new(),
        };
        Self { address, label, votes, inspection, primary, failed_sentinels }
    }

    /// Returns the server's state, or `None` if no test call succeeded.
    fn observed(&self) -> Option<&ObservedServerState> {
        let (_, observed) = self.inspection.as_ref().ok()?;
        observed.as_ref()
    }

    fn facts(&self, node: NodeFacts, details: &ServerDetails) -> ServerFacts {
        ServerFacts {
            address: self.label.clone(),
            votes: self.votes,
            uses_tls: self.address.is_encrypted(),
            skips_verification: self.address.options.skips_verification,
            is_discovered: self.address.topology().is_some(),
            placement: details.placements.get(&self.label).cloned(),
            failed_sentinels: self.failed_sentinels.clone(),
            server: self.inspection.as_ref().map(|(server, _)| server.clone()).map_err(failure),
            node,
        }
    }
}

fn failure(error: &LinkError) -> Failure {
    let step = match error.failure.step {
        ConnectionStep::SentinelMajority => {
            FailedStep::SentinelMajority { url_advice: OWN_SENTINEL_ADDRESSES }
        }
        ConnectionStep::AnnouncedPrimary => FailedStep::AnnouncedPrimary,
        ConnectionStep::Login | ConnectionStep::Other => FailedStep::Other,
    };
    Failure { message: error.message.clone(), cause: error.failure.cause, step }
}

fn placement(found: &DiscoveredPrimary) -> Placement {
    let problem = found.problem.map(|problem| match problem {
        HashSlotProblem::Migrating => SlotProblem::Migrating,
        HashSlotProblem::ClusterDown => SlotProblem::ClusterDown,
        HashSlotProblem::SharedPrimary { .. } => SlotProblem::SharedPrimary,
        HashSlotProblem::NotACluster => SlotProblem::NotACluster,
        HashSlotProblem::TooOld => SlotProblem::TooOld,
    });
    Placement {
        primary: found.primary.clone(),
        is_slot: found.is_slot,
        problem,
        one_slot_per_primary: found.one_slot_per_primary.clone(),
        requires_full_coverage: found.requires_full_coverage,
        node_timeout: found.node_timeout,
        keys_per_scan: found.keys_per_scan,
        unlisted_sentinels: found.unlisted_sentinels,
    }
}
