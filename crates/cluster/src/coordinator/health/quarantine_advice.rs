//! Names `redlockd nodes end-quarantine` in the messages of a group that it can restore.

use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::membership::VoteStatus;
use redlockd_redis::node::link::NodeLink;

use crate::coordinator::{Coordinator, ServerCause};

impl Coordinator {
    /// Returns how an operator can end the group's quarantine. Returns `None` if a quorum votes, or
    /// if the quarantined nodes cannot complete one.
    pub(in crate::coordinator) fn quarantine_advice(&self) -> Option<String> {
        let quorum = self.quorum();
        let voting = self.voting();
        if quorum.reached(voting) {
            return None;
        }

        let quarantines: Vec<_> = self.links.iter().filter_map(|it| quarantine_of(it)).collect();
        if !quorum.reached(voting + quarantines.len()) {
            return None;
        }

        let flag = match self.group_routing.get().map(|routing| &*routing.group) {
            None | Some(DEFAULT_GROUP) => String::new(),
            Some(group) => format!(" --group {group}"),
        };
        let mut condition = "no holder of a lost lock is still working".to_owned();
        if quarantines.iter().any(|status| matches!(status, VoteStatus::New { .. })) {
            condition.insert_str(0, "the cluster is not new and ");
        }

        // The command resumes no empty node while another one is unreachable.
        if quorum.members().any(|node| !self.links[node].is_up()) {
            condition.insert_str(0, "you have restored the unreachable nodes and ");
        }

        let command = format!("run `redlockd nodes end-quarantine{flag}`");
        Some(if self.has_evicted_recently() {
            format!(
                "each eviction restarts the quarantine, so give Redis more memory, or accept lost \
                 locks with `redlockd nodes on-data-loss{flag} resume`; once the evictions have \
                 stopped and {condition}, {command}"
            )
        } else {
            format!("if {condition}, {command}")
        })
    }

    /// Returns each node's quarantine. Nearly simultaneous ones get the same end, so that an error
    /// lists their nodes on one line.
    pub(in crate::coordinator) fn quarantines_with_shared_ends(&self) -> Vec<Option<VoteStatus>> {
        let quarantines = Vec::from_iter(self.links.iter().map(|link| quarantine_of(link)));
        let longest = quarantines.iter().flatten().filter_map(VoteStatus::left).max();
        let longest = longest.unwrap_or_default();
        quarantines.into_iter().map(|status| Some(status?.with_shared_end(longest))).collect()
    }

    pub(super) fn has_evicted_recently(&self) -> bool {
        let mut evictions =
            (0..self.links.len()).filter_map(|node| self.loss_history(node).evicted_at);
        evictions.any(|at| self.now() < at + self.longest_lease())
    }
}

/// Returns the status of a node that is quarantined after a data loss, or `None` for any other.
fn quarantine_of(link: &NodeLink) -> Option<VoteStatus> {
    let is_quarantine = |status: &VoteStatus| {
        let cause = ServerCause::of_vote_status(status);
        matches!(cause, ServerCause::NotBootstrapped | ServerCause::DataLoss)
    };
    link.status().vote_status.filter(|status| link.is_up() && is_quarantine(status))
}
