//! Determines what keeps a group from granting locks.

use std::time::Duration;

use redlock_types::text::format_duration;
use redlockd_engine::membership::VoteStatus;
use redlockd_engine::quorum::Quorum;

use super::server_condition::explain_refusal;
use crate::coordinator::{
    Coordinator, FencingCounter, ReadinessCheck, ServerCause, ServerStatusSnapshot,
};

/// The cause of an [`Outage`], as documented at `OutageCause` in the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the proto file describes the variants")]
pub enum OutageCause {
    ShuttingDown,
    NoQuorum,
    OutOfMemory,
    NotBootstrapped,
    DataLoss,
    Evictions,
    ClockStep,
    CounterUnreachable,
    CounterRejectsWrites,
    CounterConflict,
    UnroutedPrefix,
    PolicyConflict,
}

/// A condition that keeps a group from granting locks.
#[derive(Clone, Debug)]
pub struct Outage {
    /// The kind of outage.
    pub cause: OutageCause,
    /// The description for people.
    pub reasons: Vec<String>,
    /// The quorum that a grant needs.
    pub quorum: Quorum,
    /// The number of nodes that can vote.
    pub voting: usize,
    /// The number of lock nodes that cannot vote because of `cause`.
    pub affected_nodes: usize,
    /// The time until a quorum can vote again, or `None` if waiting restores none.
    pub quorum_in: Option<Duration>,
    /// Whether leases can be renewed, which needs neither free memory nor the counter server.
    pub can_renew: bool,
}

impl Outage {
    /// Returns the descriptions of all `outages`.
    pub(crate) fn all_reasons(outages: &[Self]) -> Vec<String> {
        outages.iter().flat_map(|outage| outage.reasons.clone()).collect()
    }
}

impl Coordinator {
    /// Returns the group's outages, except those that `check` ignores.
    pub(crate) fn outages(&self, check: ReadinessCheck) -> Vec<Outage> {
        let mut outages = Vec::from_iter(self.quorum_outage(check));
        if !check.ignores_policy
            && let Some(conflict) = self.policy_conflict()
        {
            outages.push(self.outage(OutageCause::PolicyConflict, conflict));
        }

        if let FencingCounter::Designated(counter) = &self.counter {
            let link = counter.link();
            let is_ignored = check.ignores_counter && self.counter_has_worked();
            if !is_ignored && !check.accepts(link) {
                let (cause, problem) = match link.is_up() {
                    true => (OutageCause::CounterRejectsWrites, "rejects writes"),
                    false => (OutageCause::CounterUnreachable, "is unreachable"),
                };
                let reason = format!("the counter server at {} {problem}", link.address());
                outages.push(self.outage(cause, reason));
            }
            if let Some(conflict) = counter.conflict() {
                outages.push(self.outage(OutageCause::CounterConflict, conflict));
            }
        }

        if self.proxy.is_shutting_down() {
            outages.push(self.outage(OutageCause::ShuttingDown, "shutting down".to_owned()));
        }
        outages
    }

    /// Returns why the data loss policy in effect forbids this proxy to grant locks, if it does.
    pub(crate) fn policy_conflict(&self) -> Option<String> {
        self.links.first()?.policy_conflict()
    }

    /// Builds an outage that affects no lock node.
    pub(crate) fn outage(&self, cause: OutageCause, reason: String) -> Outage {
        let quorum = self.quorum();
        Outage {
            cause,
            reasons: vec![reason],
            quorum,
            voting: self.voting(),
            affected_nodes: 0,
            quorum_in: None,
            can_renew: quorum.reached(self.count_accepted(ReadinessCheck::KEEPS_LEASES)),
        }
    }

    fn count_accepted(&self, check: ReadinessCheck) -> usize {
        self.links.iter().filter(|link| check.accepts(link)).count()
    }

    /// Explains why no quorum can vote. Returns `None` if one can.
    fn quorum_outage(&self, check: ReadinessCheck) -> Option<Outage> {
        let quorum = self.quorum();
        let voting = self.count_accepted(check);
        let needed = quorum.size();
        if voting >= needed {
            return None;
        }

        let failing =
            quorum.members().map(|node| &self.links[node]).filter(|it| !check.accepts(it));
        let causes = failing.filter_map(|link| ServerStatusSnapshot::from_link(link).cause());
        let (mut cause, affected_nodes) = classify(&Vec::from_iter(causes), needed - voting);
        if cause == OutageCause::DataLoss && self.has_evicted_recently() {
            cause = OutageCause::Evictions;
        }

        let quorum_in = self.votes_again_in();
        let waits = match quorum_in {
            Some(left) => format!("; a quorum can vote again in {}", format_duration(left)),
            None => String::new(),
        };
        let nodes = if voting == 1 { "node" } else { "nodes" };
        let are = if needed == 1 { "is" } else { "are" };
        let votes = format!("{voting} {nodes} can vote, {needed} {are} needed{waits}");

        let mut outage = Outage { voting, affected_nodes, quorum_in, ..self.outage(cause, votes) };
        if cause == OutageCause::NotBootstrapped {
            outage.reasons.push("if the cluster is new, run `redlockd bootstrap`".to_owned());
        }
        outage.reasons.extend(self.quarantine_advice());
        outage.reasons.extend(self.first_write_refusal(check));
        outage.reasons.extend(self.first_failed_safety_check(check));
        Some(outage)
    }

    fn first_failed_safety_check(&self, check: ReadinessCheck) -> Option<String> {
        let mut failing = self.links.iter().filter(|link| link.is_up() && !check.accepts(link));
        failing.find_map(|link| match link.status().vote_status? {
            status @ (VoteStatus::Unsafe(_) | VoteStatus::LostReplica(_)) => {
                Some(format!("{} is {status}", link.address()))
            }
            _ => None,
        })
    }

    fn first_write_refusal(&self, check: ReadinessCheck) -> Option<String> {
        let mut failing = self.links.iter().filter(|link| link.is_up() && !check.accepts(link));
        failing.find_map(|link| {
            let why = explain_refusal(&link.status().write_error?);
            Some(format!("{} rejects writes: {why}", link.address()))
        })
    }
}

/// Returns why a quorum lacks `missing` votes, and how many of the nodes' `causes` that covers.
///
/// A specific cause is named only if its remedy is both sufficient and necessary. Otherwise, an
/// operator would be advised to end a quarantine although starting a stopped node is enough.
fn classify(causes: &[ServerCause], missing: usize) -> (OutageCause, usize) {
    let candidates: [(OutageCause, &[ServerCause]); 4] = [
        (OutageCause::OutOfMemory, &[ServerCause::OutOfMemory]),
        (OutageCause::NotBootstrapped, &[ServerCause::NotBootstrapped]),
        (OutageCause::DataLoss, &[ServerCause::DataLoss, ServerCause::NotBootstrapped]),
        (OutageCause::ClockStep, &[ServerCause::ClockStep]),
    ];
    let has_lost_data = causes.contains(&ServerCause::DataLoss);

    for (candidate, covered) in candidates {
        let affected = causes.iter().filter(|cause| covered.contains(cause)).count();
        let is_sufficient = affected >= missing;
        let is_necessary = causes.len() - affected < missing;
        // A node that has lost data proves that the cluster is not new.
        let is_refuted = candidate == OutageCause::NotBootstrapped && has_lost_data;
        if is_sufficient && is_necessary && !is_refuted {
            return (candidate, affected);
        }
    }
    (OutageCause::NoQuorum, causes.len())
}

#[cfg(test)]
mod tests {
    use super::ServerCause::*;
    use super::*;

    #[test]
    fn a_cause_is_named_only_if_its_remedy_is_sufficient_and_necessary() {
        for (causes, missing, expected) in [
            (&[DataLoss; 3][..], 2, (OutageCause::DataLoss, 3)),
            (&[DataLoss, DataLoss, Timeout], 2, (OutageCause::DataLoss, 2)),
            (&[DataLoss, Timeout], 1, (OutageCause::NoQuorum, 2)),
            (&[DataLoss, ClockStep, Other], 2, (OutageCause::NoQuorum, 3)),
            (&[OldServer, OldServer], 1, (OutageCause::NoQuorum, 2)),
            (&[NotBootstrapped; 3], 2, (OutageCause::NotBootstrapped, 3)),
            (&[NotBootstrapped, NotBootstrapped, DataLoss], 2, (OutageCause::DataLoss, 3)),
            (&[OutOfMemory; 2], 1, (OutageCause::OutOfMemory, 2)),
            (&[ClockStep], 1, (OutageCause::ClockStep, 1)),
        ] {
            assert_eq!(classify(causes, missing), expected, "{causes:?}");
        }
    }
}
