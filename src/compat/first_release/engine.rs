//! Keeps the first release's import paths under `engine` working.

/// Backward-compatible aliases for the submodules of `engine` that were renamed.
pub(crate) mod root {
    /// A backward-compatible alias for the module that is now `engine::renewal_schedule`.
    pub mod tenure {
        pub use redlockd_engine::lease::renewal_schedule::{
            CompactInstant as Moment, RenewalAction as Due, RenewalBlocker as Hindrance,
            RenewalSchedule as Tenure,
        };
    }
}

/// Backward-compatible aliases for renamed items of `engine::fencing`.
pub(crate) mod fencing {
    pub use redlockd_engine::fencing::{
        QuorumTokenRound as Counts, TokenBlockEnd as Ceiling, TokenRoundAction as Count,
    };
}

/// Backward-compatible aliases for renamed items of `engine::line`, the old wait queue module.
#[cfg(feature = "server")]
pub(crate) mod line {
    pub use crate::config::WaitQueueLimits as LineBounds;
}

/// Backward-compatible aliases for renamed items of `engine::listing`.
pub(crate) mod listing {
    pub use redlockd_engine::inspection::lock_listing::NodeLockPage as Shelf;
}

/// Backward-compatible aliases for renamed items of `engine::membership`.
pub(crate) mod membership {
    pub use redlockd_engine::membership::{
        ClusterConfig as Charter, MembershipRecordChange as MarkerChange, VoteStatus as Standing,
    };
}
