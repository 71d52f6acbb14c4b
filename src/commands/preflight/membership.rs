//! Evaluates the identities and membership records of a group's nodes as a starting proxy would.

use std::sync::Arc;
use std::time::Duration;

use redlockd_api::stored_settings::{differences, policy_difference};
use redlockd_engine::membership::preflight::{
    MembershipStatus, NodeFacts, ServerFacts, StoredFacts,
};
use redlockd_engine::membership::{MembershipView, VoteStatus};
use redlockd_engine::nodes::clock_step::ClockSample;
use redlockd_engine::nodes::node_identity::IdentityError;

use super::inspection::ObservedServerState;
use crate::config::ProxyConfig;

/// The time at which the replies are evaluated. The wait for unreachable nodes is over by then.
const NOW: Duration = Duration::from_secs(60);

/// The membership of one group, according to the inspected servers.
pub(super) struct StoredMembership {
    pub view: MembershipView,
    /// The status of each configured node.
    markers: Vec<MembershipStatus>,
    /// For each configured node, the reason why its server is the wrong one.
    refusals: Vec<Option<IdentityError>>,
    /// The names that the servers store, if they are one cluster under other names.
    other_names: Option<Vec<Arc<str>>>,
}

impl StoredMembership {
    /// Evaluates `observed`, which has `None` for each node that could not be read.
    pub(super) fn of(config: &ProxyConfig, observed: &[Option<&ObservedServerState>]) -> Self {
        let mut view = MembershipView::new(config.cluster(), config.nodes.quorum, 0);
        view.set_start_options(config.start_options());
        view.configure_identity(config.nodes.cluster_id, config.nodes.on_data_loss);

        let mut refusals = vec![None; observed.len()];
        // The first pass only collects the identities.
        for now in [Duration::ZERO, NOW] {
            for (node, server) in observed.iter().enumerate() {
                if let Some(server) = server
                    && let Some(identity) = &server.identity
                {
                    let error = view.on_identity(node, identity, now).err();
                    refusals[node] = error.filter(IdentityError::is_wrong_server);
                }
            }
        }

        for (node, server) in observed.iter().enumerate() {
            let Some(ObservedServerState { info, replies, .. }) = server else { continue };
            if refusals[node].is_some() {
                continue;
            }

            view.on_connected(node, info.run_id.clone(), info.replication.clone(), Duration::ZERO);
            let sample = ClockSample { sent: NOW, received: NOW, node_us: replies.time.micros };
            view.on_batch(node, &replies.record, &replies.block, sample);
        }
        view.review();

        let quarantines = (0..refusals.len()).filter_map(|node| view.vote_status(node, NOW).left());
        let longest_quarantine = quarantines.max().unwrap_or_default();

        let mut markers = Vec::new();
        for (node, refusal) in refusals.iter().enumerate() {
            let status = match refusal {
                // A running proxy renames the server, so this must not prevent a start.
                Some(error @ IdentityError::Misnamed { .. }) => {
                    MembershipStatus::Joining(error.to_string())
                }
                Some(error) => MembershipStatus::Foreign(error.to_string()),
                None => marker(&view, node, observed[node], longest_quarantine),
            };
            markers.push(status);
        }

        let other_names = stored_names(&config.nodes.names, &refusals, observed);
        Self { view, markers, refusals, other_names }
    }

    /// Returns how long all nodes need to vote without a bootstrap, if every one of them is new.
    pub(super) fn initial_quarantine(&self, max_ttl: Duration) -> Option<Duration> {
        (0..self.markers.len()).try_fold(Duration::ZERO, |longest, node| {
            match self.view.vote_status(node, NOW) {
                VoteStatus::New { left } => Some(longest.max(left.unwrap_or(max_ttl))),
                _ => None,
            }
        })
    }

    /// Returns the facts about the configured node with this index and address.
    pub(super) fn node_facts(
        &self,
        node: usize,
        address: &Arc<str>,
        config: &ProxyConfig,
    ) -> NodeFacts {
        NodeFacts {
            name: config.nodes.names[node].clone(),
            membership: self.markers[node].clone(),
            is_unlisted: self.view.stored_settings().is_some_and(|it| !it.nodes.contains(address)),
            is_wrong_server: self.refusals[node].is_some(),
            blocked: self.view.blocked_message(node),
            anonymous: self.view.anonymous_server_conflict(node),
        }
    }

    /// Returns the facts about the whole group, whose counter server is `counter`.
    pub(super) fn stored_facts(
        &self,
        counter: Option<&ServerFacts>,
        config: &ProxyConfig,
    ) -> StoredFacts {
        let view = &self.view;
        let settings = view.stored_settings();
        let differences = settings.iter().flat_map(|settings| {
            let policy = policy_difference(view, &config.group);
            differences(settings, &config.group).into_iter().chain(policy)
        });

        StoredFacts {
            listed_nodes: view.quorum().listed(),
            policy: view.data_loss_policy(),
            has_policy_conflict: view.has_policy_conflict(),
            shows_earlier_use: view.shows_earlier_use(),
            key_prefixes: view.stored_key_prefixes(),
            other_names: self.other_names.clone(),
            counter_conflict: counter
                .and_then(|it| view.counter_conflict(&it.address, &it.properties()?.run_id)),
            differences: differences.collect(),
            has_other_unpinned_list: settings
                .is_some_and(|it| it.nodes_differ() && it.pinned_nodes.is_none()),
        }
    }
}

/// Returns the names that the servers store, in configuration order. Returns `None` unless they are
/// exactly the nodes of one cluster, and the configuration lacks one of their names.
fn stored_names(
    configured: &[Arc<str>],
    refusals: &[Option<IdentityError>],
    observed: &[Option<&ObservedServerState>],
) -> Option<Vec<Arc<str>>> {
    let mut names = configured.to_vec();
    for (name, refusal) in names.iter_mut().zip(refusals) {
        match refusal {
            Some(IdentityError::OtherNode { stored, .. }) => name.clone_from(stored),
            Some(_) => return None,
            None => {}
        }
    }

    let refused = refusals.iter().position(Option::is_some)?;
    let listed = &observed[refused]?.identity.as_ref()?.record.as_ref()?.nodes;
    // With all the right names, it is the order of the URLs or a DNS record that is wrong.
    if listed.len() != names.len() || listed.iter().all(|name| configured.contains(name)) {
        return None;
    }

    let unused = Vec::from_iter(listed.iter().filter(|name| !names.contains(name)));
    match unused[..] {
        [] => {}
        // One server that is down or empty must be the remaining node.
        [remaining] => names.iter_mut().find(|name| !listed.contains(name))?.clone_from(remaining),
        _ => return None,
    }
    Some(names)
}

fn marker(
    view: &MembershipView,
    node: usize,
    observed: Option<&ObservedServerState>,
    longest_quarantine: Duration,
) -> MembershipStatus {
    // The `settings` finding covers these cases. A proxy must start to accept the remedy.
    if view.is_standby(node) || view.has_policy_conflict() {
        return MembershipStatus::Member;
    }
    if observed.is_none_or(|observed| observed.replies.record.is_empty()) {
        return MembershipStatus::None;
    }
    // The `anonymous` finding covers this case.
    if view.anonymous_server_conflict(node).is_some() {
        return MembershipStatus::Member;
    }

    match view.vote_status(node, NOW) {
        // A block can end by itself, so it must not prevent a start.
        status @ (VoteStatus::Standby(_) | VoteStatus::Unfit(_))
            if view.blocked_message(node).is_none() =>
        {
            MembershipStatus::Foreign(status.reason("NODE"))
        }
        VoteStatus::Voting
        | VoteStatus::Unverified
        | VoteStatus::RaisingMaxTtl
        | VoteStatus::ChangingNodeList
        | VoteStatus::OtherGroup => MembershipStatus::Member,
        status => MembershipStatus::Joining(status.with_shared_end(longest_quarantine).to_string()),
    }
}
