//! Re-exports that keep the `redlockd::engine` import paths of earlier releases working.

pub use crate::compat::first_release::engine::root::*;
pub mod access {
    pub use redlockd_engine::admission::permissions::{
        NamePatterns as Patterns, Permission as Right, PermissionSet as Rights,
    };
}
pub mod backlog {
    pub use redlockd_engine::admission::attempt_backlog::{
        AttemptBacklog as Backlog, CAPACITY as ROOM, weight,
    };
}
pub mod backoff {
    pub use redlockd_engine::waiting::backoff::{Backoff, RETRY};
}
pub mod bundle {
    pub use redlockd_engine::keyspace::multi_key::{
        KeyToLock as Key, MAX_BYTES, MAX_KEYS, MAX_NAMES, ancestor_names as names_above, is_path,
        required_keys as keys,
    };
}
pub mod circles {
    pub use redlockd_engine::waiting::deadlock::{
        DeadlockCycle as Circle, DeadlockParticipant as Member, find_cycles as circles,
    };
}
pub mod clock {
    pub use redlockd_engine::nodes::clock_step::{
        ClockCheckResult as Reading, ClockSample as Sample, ClockStepDetector as ClockGuard,
    };
}
pub mod clocks {
    pub use redlockd_engine::nodes::cluster_clocks::{ClockStep as Leap, ClusterClocks as Clocks};
}
pub mod described {
    pub use redlockd_engine::lease::metadata::{
        LeaseMetadata as Described, is_refresh_due as is_due,
    };
}
pub mod digest {
    pub use redlockd_engine::inspection::lock_summary::{
        LockFilter as View, LockSummary as Digest, MAX_FIRST_LOCKS as FIRST,
        MAX_OLDEST_LOCKS as LONGEST, ScannedLock as Row, owner_without_pid as share_of,
    };
}
pub mod fencing {
    pub use redlockd_engine::fencing::{
        BLOCK_SIZE as BLOCK, BUCKETS, QuorumTokenRound as TokenCount, Token,
        TokenBlockEnd as BlockEnd, TokenReservationLimiter as Allowance,
        TokenRoundAction as CountStep, next_block, token_range as block,
    };

    pub use crate::compat::first_release::engine::fencing::*;
}
pub mod history {
    pub use redlockd_engine::inspection::lock_history::{
        LockActivity as Event, LockActivityKind as Kind, LockEventSubject as Who,
        RecentLockEvents as Past,
    };
}
pub mod lease {
    pub use redlockd_engine::lease::{
        AcquireAttemptId as RequestKey, HoldMode as Mode, InvalidName as TextError, LeaseId,
        LockName, LockSelector as Scope, LockValue, NamePrefix, OwnerLabel as Owner,
        RESERVED_PREFIX, Ttl, TtlBounds,
    };
}
pub mod lessons {
    pub use redlockd_engine::recovery::resync_writes::{
        HashSeed as Seed, ResyncOp as Lesson, ResyncState as Lessons, SourceNodeLocks as Held,
    };
}
pub mod line {
    pub use redlockd_engine::waiting::wait_queue::{
        QueueFull as Full, QueuedWaiter as InLine, ReleaseAction as Next, WaitQueues as Lines,
        WaiterTicket as Ticket,
    };

    #[cfg(feature = "server")]
    pub use crate::compat::first_release::engine::line::*;
}
pub mod listed {
    pub use redlockd_engine::nodes::reconfiguration::{
        NodeListMatch as Fit, is_committed as stands, is_same, match_node_list as fit,
    };
}
pub mod listing {
    pub use redlockd_engine::inspection::lock_listing::{
        LockListingEntry as Listed, LockPage as Page, LockPageQuery as PageSpec,
        NodeLockPage as NodePage,
    };

    pub use crate::compat::first_release::engine::listing::*;
}
pub mod membership {
    pub use redlockd_engine::membership::{
        ClusterConfig, FencingCounterKind as CounterKind, MembershipProof as Vote,
        MembershipRecordChange as RecordChange, MembershipView as Members,
        NodeGroupConfig as GroupConfig, RecoveringNode as Newcomer, RecoveryAction as Care,
        RecoveryReason as Because, ReplicationInfo as Replication, ServedLockNames as Serves,
        VoteStatus,
    };

    pub use crate::compat::first_release::engine::membership::*;
}
pub mod naming {
    pub use redlockd_engine::quorum::node_incarnation::{
        KnownIncarnations as Names, NodeSet as Nodes, largest_agreeing_set as agreeing,
    };
}
pub mod preflight {
    pub use redlockd_engine::membership::preflight::{
        FindingSeverity as Severity, MembershipStatus as MarkerState, PLAINTEXT_TOKENS,
        PreflightFinding as Finding, ServerProbe as Facts, ServerProperties as Server,
        UNSAFE_FINDINGS as UNSAFE, findings,
    };
}
pub mod quorum {
    pub use redlockd_engine::quorum::{MAX_NODES, NodeIndex, Quorum};
}
pub mod rate {
    pub use redlockd_engine::admission::rate_limit::take;
}
pub mod record {
    pub use redlockd_engine::nodes::membership_record::{
        FencingCounterKind as CounterKind, IncarnationId as MemberId, MembershipRecord as Record,
        RecordedRecovery as Joining, RecoveryReason as Because,
    };
}
pub mod reply {
    pub use redlockd_engine::voting::reply::{
        NodeError as Why, NodeErrorKind as WhyKind, Reply, StoredLock as Stored,
    };
}
pub mod round {
    pub use redlockd_engine::voting::round::{
        AcquireRound, AcquireStep as Step, FencingTokenVerdict as TokenStep, LeaseRound,
        LeaseVerdict as Verdict, LockHolderQuery as Survey, LockOccupancy as Occupancy,
        MetadataKeyQuery as NotesSurvey, MetadataKeyValue as Note, QuorumFailure as Loss,
        SharedHolder as Sharer, SharedHolderQuery as SharerSurvey,
    };
}
pub mod routes {
    pub use redlockd_engine::keyspace::routing_table::{
        DEFAULT_GROUP as DEFAULT, MAX_PREFIX_BYTES, MAX_PREFIXES,
        PrefixMigrationError as CanNotMove, PrefixPlacement as Place, RoutingTable as Routes,
        affinity_key as family, is_valid_group_name as is_group, prefix_error as objection,
    };
}
pub mod schedule {
    pub use redlockd_engine::lease::renewal_schedule::{
        CompactInstant as Moment, RenewalAction as Due, RenewalBlocker as Hindrance,
        RenewalSchedule as Schedule,
    };
}
pub mod slots {
    pub use redlockd_engine::operations::semaphore::{
        MAX_NAME_BYTES, MAX_SLOTS, SemaphoreSlotQuery as SlotSurvey, SlotAvailability as Room,
        slot_name, slot_of,
    };
}
pub mod spares {
    pub use redlockd_engine::waiting::semaphore_slot_cache::SemaphoreSlotCache as Spares;
}
pub mod validity {
    pub use redlockd_engine::lease::validity::{
        DriftFactor, RequestTimeSpent as Spent, Validity, ceil_millis, longest_wait, remaining,
        validity, vote_timeout as votes_within,
    };
}
pub mod waits {
    pub use redlockd_engine::waiting::wait_report::{
        HeldLease as Holds, MAX_REPORTED_WAITERS as TOLD_OF, ReportedQueue as Line,
        ReportedWaiter as Waiter, WaitReport as Report,
    };
}
