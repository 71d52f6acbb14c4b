//! Proves that the failover of a slot node has lost nothing, so that the node needs no recovery.
//!
//! Redis accepts the partial resynchronization of a demoted primary only if that server has no
//! write that the new primary lacks.
//!
//! See `docs/design/protocol/topologies.md`, "Lossless failover".

use std::sync::Arc;
use std::time::Duration;

use crate::membership::{MembershipRecordChange, MembershipView};
use crate::nodes::clock_step::{ClockCheckResult, ClockSample};
use crate::nodes::membership_record::{EVICTED, MembershipRecord};
use crate::quorum::NodeIndex;

/// The longest time since the old primary's last vote. A longer gap can hide a third primary.
const MAX_VOTE_AGE: Duration = Duration::from_secs(5);

/// The longest round trip that still shows the new primary's clock precisely enough.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);

/// The fields of a server's `INFO` that a proof needs. This type is not offered to users.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct ReplicationReport {
    run_id: Arc<str>,
    is_primary: bool,
    replid: Arc<str>,
    /// The replication ID before the last promotion, and the offset at which it ended.
    previous: (Arc<str>, i64),
    backlog_start: i64,
    has_evicted: bool,
    clock: ClockSample,
}

impl ReplicationReport {
    /// Parses a reply to `INFO`, with the times of its request and arrival. Returns `None` if a
    /// field is missing.
    pub fn parse(info: &str, sent: Duration, received: Duration) -> Option<Self> {
        Some(Self {
            run_id: field(info, "run_id")?.into(),
            is_primary: field(info, "role")? == "master",
            replid: field(info, "master_replid")?.into(),
            previous: (
                field(info, "master_replid2")?.into(),
                field(info, "second_repl_offset")?.parse().ok()?,
            ),
            backlog_start: field(info, "repl_backlog_first_byte_offset")?.parse().ok()?,
            has_evicted: field(info, "evicted_keys")? != "0",
            clock: ClockSample {
                sent,
                received,
                node_us: field(info, "server_time_usec")?.parse().ok()?,
            },
        })
    }

    /// Returns whether this server may have succeeded the voting server that `record` describes, so
    /// that some proxy might find a proof.
    pub fn may_succeed(&self, record: &MembershipRecord) -> bool {
        let mut continues_history = self.previous.0 == record.replid;
        if mutant!("proof-ignores-the-history") {
            continues_history = true;
        }

        let was_voting = *record.run_id != *EVICTED && record.joining.is_none();
        self.is_primary && self.run_id != record.run_id && was_voting && continues_history
    }

    /// Returns whether this server is the one that `record` describes, and now replicates `new`.
    fn is_demoted_to(&self, new: &Self, record: &MembershipRecord) -> bool {
        if mutant!("proof-ignores-the-old-role") {
            return true;
        }
        self.run_id == record.run_id && !self.is_primary && self.replid == new.replid
    }

    /// Returns whether this demoted server has joined `new` by a partial resynchronization.
    fn has_resynchronized_partially(&self, new: &Self) -> bool {
        let mut has_same_history = self.previous == new.previous;
        if mutant!("proof-ignores-the-history") {
            has_same_history = true;
        }

        let mut has_kept_backlog = self.backlog_start < new.previous.1;
        if mutant!("proof-ignores-the-backlog") {
            has_kept_backlog = true;
        }
        has_same_history && has_kept_backlog
    }
}

fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

impl MembershipView {
    /// Returns whether a failover can be proven lossless. Under the `resume` policy it cannot,
    /// because a third primary votes at once, and can thus issue tokens within `MAX_VOTE_AGE`.
    #[doc(hidden)]
    pub fn accepts_failover_proof(&self) -> bool {
        if mutant!("proof-applies-under-resume") {
            return true;
        }
        !self.resumes()
    }

    /// Returns the update that lets the promoted server `new` keep the node's incarnation, or
    /// `None` if the failover is not proven lossless. `text` is the membership record on `new`.
    ///
    /// Call this before [`Self::on_connected`], while the view still describes the old primary.
    #[doc(hidden)]
    pub fn prove_lossless_failover(
        &self,
        node: NodeIndex,
        text: &str,
        old: &ReplicationReport,
        new: &ReplicationReport,
    ) -> Option<MembershipRecordChange> {
        let record = MembershipRecord::parse(text).filter(|record| new.may_succeed(record))?;

        let mut has_evicted = old.has_evicted || new.has_evicted;
        if mutant!("proof-ignores-evictions") {
            has_evicted = false;
        }
        let is_proven = old.is_demoted_to(new, &record)
            && old.has_resynchronized_partially(new)
            && self.has_voted_recently(node, &record, new.clock.received)
            && self.clocks_agree(node, old.clock, new.clock)
            && !has_evicted;
        if !is_proven {
            return None;
        }

        // Editing the text keeps the fields that `MembershipRecord` lacks.
        let moved = text
            .replacen(&format!(" run_id={}", record.run_id), &format!(" run_id={}", new.run_id), 1)
            .replacen(&format!(" replid={}", record.replid), &format!(" replid={}", new.replid), 1);
        Some(MembershipRecordChange { expected: text.into(), new: moved.into(), lift: None })
    }

    fn has_voted_recently(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
        now: Duration,
    ) -> bool {
        if mutant!("proof-needs-no-recent-vote") {
            return true;
        }

        let known = &self.nodes[node];
        known.process().run_id == record.run_id
            && self.vote(node).is_some()
            && record.id >= self.incarnations.latest(node)
            && now.saturating_sub(known.last_request_at()) <= MAX_VOTE_AGE
    }

    /// Returns whether the clocks of both servers continue the node's clock without a step.
    fn clocks_agree(&self, node: NodeIndex, old: ClockSample, new: ClockSample) -> bool {
        if mutant!("proof-ignores-the-clocks") {
            return true;
        }

        let has_no_step = [old, new]
            .into_iter()
            .all(|sample| self.clock(node).clone().add_sample(sample) == ClockCheckResult::Runs);
        let is_precise = new.received.saturating_sub(new.sent) <= MAX_ROUND_TRIP;
        has_no_step && is_precise
    }
}
