//! Keeps the first release's import paths under `coordinator` working.

/// Backward-compatible aliases for the submodules of `coordinator` that were moved or renamed.
pub(crate) mod root {
    /// A backward-compatible alias for the module that is now `coordinator::acquire::attempt`.
    pub mod attempt {
        pub use redlockd_cluster::coordinator::acquire::attempt::{
            AcquireFailure, AcquireSpec, Grant,
        };
    }

    /// A backward-compatible alias for the module that is now `coordinator::token::quorum_counter`.
    pub mod buckets {
        pub use redlockd_cluster::coordinator::token::quorum_counter::bucket;
    }

    /// A backward-compatible alias for the module that is now
    /// `coordinator::token::block_allocator`.
    pub mod ceiling {
        pub use redlockd_cluster::coordinator::token::block_allocator::TokenBlockAllocator as Ceilings;
        pub use redlockd_engine::fencing::BLOCK_SIZE as STEP;
    }

    /// A backward-compatible alias for the module that is now
    /// `coordinator::token::designated_counter`.
    pub mod fence {
        pub use redlockd_cluster::coordinator::token::designated_counter::{
            CounterServerClient as Fence, TokenReceiver as TokenTo,
        };
    }

    /// A backward-compatible alias for the module that was split into `coordinator::holder_queries`
    /// and `coordinator::lease`.
    pub mod question {
        pub use redlockd_cluster::coordinator::holder_queries::{
            HolderInfo as Held, LockStatus as Holding, NodeLockState as Vote,
        };
        pub use redlockd_cluster::coordinator::lease::{
            LeaseAdoption as Adoption, LeaseStatus as Lease, ReleaseOutcome as Released,
        };
    }

    /// A backward-compatible alias for the module that is now the top-level `session`.
    pub mod session {
        pub use crate::admission::MAX_SESSIONS;
        pub use crate::session::{
            ClientInput as Inbound, ClientRequest as Request, InvalidField as BadField,
            LeaseNumber, MAX_LEASES, MAX_LEASES_PER_MESSAGE as LISTED,
            MAX_PENDING_REQUESTS as UNANSWERED, MAX_REATTACH as LONGEST_REATTACH, Message,
            RequestError as Failure, Response as Told, Seq, SessionEndReason as End,
            SessionEvent as What, SessionLeaseInfo as LeaseView, SessionOptions as Options,
            SessionOutbox as Outbox,
        };
    }

    /// A backward-compatible module that exports `QueuePosition` under its old name.
    pub mod waiting {
        pub use redlockd_cluster::coordinator::acquire::request::QueuePosition as LineView;
    }
}

/// Items removed from `coordinator::listing`, kept for backward compatibility.
pub(crate) mod listing {
    use redlockd_cluster::coordinator::NoQuorum;

    pub use crate::admission::MAX_LISTS;

    /// The reason why a list request failed.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[deprecated = "`Coordinator::list` returns `NoQuorum`, and `admission::AdmissionControl` limits concurrent lists"]
    pub enum ListFailure {
        /// The proxy is already serving `MAX_LISTS` list requests.
        TooMany,
        /// Fewer than a quorum of the nodes completed their scan.
        NoQuorum(NoQuorum),
    }

    /// Converts `NoQuorum` to the deprecated `ListFailure`, so that old code can still use `?` on
    /// `Coordinator::list`.
    impl From<NoQuorum> for ListFailure {
        fn from(no_quorum: NoQuorum) -> Self {
            Self::NoQuorum(no_quorum)
        }
    }
}

/// Backward-compatible aliases for items that moved out of `coordinator::watch`.
pub(crate) mod watch {
    pub use redlockd_engine::lease::LockSelector as Scope;

    pub use crate::admission::MAX_WATCHES;
}
