//! Evaluates the identities and membership records of a group's nodes as a starting proxy would.

use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::shell_quote;
use redlockd_engine::membership::preflight::{
    FindingSeverity, MembershipStatus, PreflightFinding, ServerProbe,
};
use redlockd_engine::membership::{MembershipView, VoteStatus};
use redlockd_engine::nodes::clock_step::ClockSample;
use redlockd_engine::nodes::node_identity::IdentityError;

use super::STARTING_OVER;
use super::inspection::ObservedServerState;
use crate::config::ProxyConfig;

/// The time at which the replies are evaluated. The wait for unreachable nodes is over by then.
const NOW: Duration = Duration::from_secs(60);

/// The problem of servers that are one cluster under other names.
const OTHER_NAMES: &str =
    "the nodes were set up under other addresses or names than this proxy has";

/// The membership of one group, according to the inspected servers.
pub(super) struct StoredMembership {
    pub view: MembershipView,
    /// The status of each configured node.
    pub markers: Vec<MembershipStatus>,
    /// For each configured node, the reason why its server is the wrong one.
    refusals: Vec<Option<IdentityError>>,
    /// The advice to set `nodes.names`, if the servers are one cluster under other names.
    names_advice: Option<String>,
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

        let names = stored_names(&config.nodes.names, &refusals, observed);
        let names_advice = names.map(|names| names_advice(&names, &config.group));
        Self { view, markers, refusals, names_advice }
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

    /// Corrects the advice for wrong servers, and adds a finding for each blocked server.
    pub(super) fn adapt_findings(
        &self,
        findings: &mut Vec<PreflightFinding>,
        servers: &[ServerProbe],
    ) {
        for (node, (refusal, ServerProbe { address, .. })) in
            self.refusals.iter().zip(servers).enumerate()
        {
            let foreign =
                findings.iter_mut().find(|it| it.name == "foreign" && it.node == *address);
            if let Some(finding) = foreign {
                self.adapt_foreign(finding, refusal.is_some());
            }

            if let Some(value) = self.view.blocked_message(node) {
                findings.retain(|it| {
                    it.name != "no-marker" && (it.name != "quarantined" || it.node != *address)
                });
                findings.push(PreflightFinding {
                    name: "server-in-use",
                    severity: FindingSeverity::Warning,
                    node: address.clone(),
                    value,
                    advice: "Until then, this server does not vote".to_owned(),
                });
            }
        }
    }

    fn adapt_foreign(&self, finding: &mut PreflightFinding, is_wrong_server: bool) {
        if let Some(advice) = &self.names_advice {
            OTHER_NAMES.clone_into(&mut finding.value);
            finding.advice.clone_from(advice);
            return;
        }

        if is_wrong_server {
            finding.advice = "Until then, the proxy does not use this server".to_owned();
            // A mere warning means that a quorum works with this configuration.
            if finding.severity == FindingSeverity::Unsafe {
                finding.advice = format!("{}. {STARTING_OVER}", finding.advice);
            }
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

fn names_advice(names: &[Arc<str>], group: &str) -> String {
    let setting = format!("set `names = {names:?}` next to nodes.urls");
    // Flags configure only the default group.
    let remedy = if group.is_empty() {
        format!("pass `--nodes-names {}`, or {setting}", shell_quote(&names.join(",")))
    } else {
        format!("{setting} of the group {group}")
    };
    format!(
        "If they are the cluster's own servers, {remedy}. If they are copies, run `redlockd \
         reassign --new-cluster --config FILE`"
    )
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
