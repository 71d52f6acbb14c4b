//! Proves that the failover of a slot node has lost nothing, so that the node needs no recovery
//! (protocol section 13).
//!
//! Redis accepts the partial resynchronization of a demoted primary only if that server has no write
//! that the new primary lacks.

use std::sync::Arc;
use std::time::Duration;

use super::{MembershipRecordChange, MembershipView};
use crate::clock_step::{ClockCheckResult, ClockSample};
use crate::membership_record::{EVICTED, MembershipRecord};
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
        let field =
            |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Some(Self {
            run_id: field("run_id")?.into(),
            is_primary: field("role")? == "master",
            replid: field("master_replid")?.into(),
            previous: (field("master_replid2")?.into(), field("second_repl_offset")?.parse().ok()?),
            backlog_start: field("repl_backlog_first_byte_offset")?.parse().ok()?,
            has_evicted: field("evicted_keys")? != "0",
            clock: ClockSample {
                sent,
                received,
                node_us: field("server_time_usec")?.parse().ok()?,
            },
        })
    }

    /// Returns whether this server may have succeeded the voting server that `record` describes, so
    /// that some proxy might find a proof.
    pub fn may_succeed(&self, record: &MembershipRecord) -> bool {
        self.is_primary
            && self.run_id != record.run_id
            && *record.run_id != *EVICTED
            && record.joining.is_none()
            && (self.previous.0 == record.replid || mutant!("proof-ignores-the-history"))
    }
}

impl MembershipView {
    /// Returns whether a failover can be proven lossless. Under the `resume` policy it cannot, because
    /// a third primary votes at once, and can thus issue tokens within `MAX_VOTE_AGE`.
    #[doc(hidden)]
    pub fn accepts_failover_proof(&self) -> bool {
        !self.resumes() || mutant!("proof-applies-under-resume")
    }

    /// Returns the update that lets the promoted server `new` keep the node's incarnation, or `None`
    /// if the failover is not proven lossless. `text` is the membership record on `new`.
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
        let known = &self.nodes[node];
        let follows = old.run_id == record.run_id && !old.is_primary && old.replid == new.replid;
        let has_voted = known.process().run_id == record.run_id
            && self.vote(node).is_some()
            && record.id >= self.incarnations.latest(node)
            && new.clock.received.saturating_sub(known.last_request_at()) <= MAX_VOTE_AGE;
        let agrees = |report: &ReplicationReport| {
            self.clock(node).clone().add_sample(report.clock) == ClockCheckResult::Runs
        };
        let is_precise = new.clock.received.saturating_sub(new.clock.sent) <= MAX_ROUND_TRIP;
        #[allow(clippy::nonminimal_bool, reason = "each mutant removes one condition")]
        let is_proven = (follows || mutant!("proof-ignores-the-old-role"))
            && (old.previous == new.previous || mutant!("proof-ignores-the-history"))
            && (old.backlog_start < new.previous.1 || mutant!("proof-ignores-the-backlog"))
            && (has_voted || mutant!("proof-needs-no-recent-vote"))
            && ((agrees(old) && agrees(new) && is_precise) || mutant!("proof-ignores-the-clocks"))
            && (!(old.has_evicted || new.has_evicted) || mutant!("proof-ignores-evictions"));
        // Editing the text keeps the fields that `MembershipRecord` lacks.
        let moved = text
            .replacen(&format!(" run_id={}", record.run_id), &format!(" run_id={}", new.run_id), 1)
            .replacen(&format!(" replid={}", record.replid), &format!(" replid={}", new.replid), 1);
        is_proven.then(|| MembershipRecordChange {
            expected: text.into(),
            new: moved.into(),
            lift: None,
        })
    }
}
