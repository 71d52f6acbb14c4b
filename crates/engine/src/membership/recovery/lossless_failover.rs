//! Proves that the failover of a slot node has lost nothing, so that the node needs no recovery.
//!
//! Redis accepts the partial resynchronization of a demoted primary only if that server has no
//! write that the new primary lacks.
//!
//! See `docs/design/protocol/topologies.md`, "Lossless failover".

use std::fmt;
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

/// The fields of a server's `INFO` that a proof needs.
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

        let was_voting = *record.run_id != *EVICTED && record.recovery.is_none();
        self.is_primary && self.run_id != record.run_id && was_voting && continues_history
    }

    /// Returns whether this server is the one that `record` describes, and now replicates `new`.
    fn is_demoted_to(&self, new: &Self, record: &MembershipRecord) -> bool {
        if mutant!("proof-ignores-the-old-role") {
            return true;
        }
        self.run_id == record.run_id && !self.is_primary && self.replid == new.replid
    }

    /// Checks that this demoted server has joined `new` by a partial resynchronization.
    fn check_partial_resynchronization(&self, new: &Self) -> Result<(), UnprovenFailover> {
        let mut has_same_history = self.previous == new.previous;
        if mutant!("proof-ignores-the-history") {
            has_same_history = true;
        }
        require(has_same_history, UnprovenFailover::History)?;

        let mut has_kept_backlog = self.backlog_start < new.previous.1;
        if mutant!("proof-ignores-the-backlog") {
            has_kept_backlog = true;
        }
        require(has_kept_backlog, UnprovenFailover::Backlog)
    }
}

/// The condition of a lossless failover that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnprovenFailover {
    /// The old primary's `INFO` could not be read.
    Unreachable,
    /// The old primary does not follow the new one.
    NotDemoted,
    /// The servers' replication histories differ.
    History,
    /// The old primary's backlog starts after the failover.
    Backlog,
    /// Either server reports evicted keys.
    Evictions,
    /// A third server may have been the primary meanwhile.
    NoRecentVote,
    /// Keys may expire early on the new primary.
    Clocks,
    /// The proof holds, but could not be stored.
    NotStored,
}

impl fmt::Display for UnprovenFailover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "the old primary is unreachable",
            Self::NotDemoted => "the old primary has not become a replica of the new one",
            Self::History => "the old primary has not resynchronized partially with the new one",
            Self::Backlog => {
                "the old primary's replication backlog does not reach back to the failover; \
                 repl-backlog-size must hold five seconds of writes"
            }
            Self::Evictions => {
                "the old or the new primary has evicted keys since its start; \
                 docs/cluster-and-sentinel.md shows how to reset that count"
            }
            Self::NoRecentVote => "this proxy has seen no recent vote of the old primary",
            Self::Clocks => {
                "the servers' clocks differ, or the new primary responds too slowly to compare them"
            }
            Self::NotStored => "the new primary has refused the update of its membership record",
        })
    }
}

fn require(condition: bool, otherwise: UnprovenFailover) -> Result<(), UnprovenFailover> {
    if condition { Ok(()) } else { Err(otherwise) }
}

fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

impl MembershipView {
    /// Returns whether a failover can be proven lossless. Under the `resume` policy it cannot,
    /// because a third primary votes at once, and can thus issue tokens within `MAX_VOTE_AGE`.
    pub fn accepts_failover_proof(&self) -> bool {
        if mutant!("proof-applies-under-resume") {
            return true;
        }
        !self.resumes() && !self.has_policy_conflict()
    }

    /// Returns the update that lets the promoted server `new` keep the node's incarnation, or the
    /// first condition that does not hold. `text` is the membership record on `new`.
    ///
    /// Call this before [`Self::on_connected`], while the view still describes the old primary.
    pub fn prove_lossless_failover(
        &self,
        node: NodeIndex,
        text: &str,
        old: &ReplicationReport,
        new: &ReplicationReport,
    ) -> Result<MembershipRecordChange, UnprovenFailover> {
        let record = MembershipRecord::parse(text).filter(|record| new.may_succeed(record));
        let record = record.ok_or(UnprovenFailover::History)?;
        require(old.is_demoted_to(new, &record), UnprovenFailover::NotDemoted)?;
        old.check_partial_resynchronization(new)?;

        let mut has_evicted = old.has_evicted || new.has_evicted;
        if mutant!("proof-ignores-evictions") {
            has_evicted = false;
        }
        require(!has_evicted, UnprovenFailover::Evictions)?;

        let has_voted = self.has_voted_recently(node, &record, new.clock.received);
        require(has_voted, UnprovenFailover::NoRecentVote)?;
        require(self.clocks_agree(node, old.clock, new.clock), UnprovenFailover::Clocks)?;

        // Editing the text keeps the format tag, and the fields of a later version.
        let moved = text
            .replacen(&format!(" run_id={}", record.run_id), &format!(" run_id={}", new.run_id), 1)
            .replacen(&format!(" replid={}", record.replid), &format!(" replid={}", new.replid), 1);
        Ok(MembershipRecordChange { expected: text.into(), new: moved.into(), block_end: None })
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
            .all(|sample| self.clock(node).clone().add_sample(sample) == ClockCheckResult::Steady);
        let is_precise = new.received.saturating_sub(new.sent) <= MAX_ROUND_TRIP;
        has_no_step && is_precise
    }
}
