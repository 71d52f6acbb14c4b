//! Re-exports that keep the `redlockd::coordinator` import paths of earlier releases working.

pub use redlockd_cluster::coordinator::{
    Coordinator, CoordinatorSettings as Settings, FencingCounter as Counter, NoQuorum,
    NodeDiagnostic as NodeWord, ServerHealth as Condition, ServerStatusSnapshot as ServerView,
    background_scan as overview,
};

pub use crate::compat::first_release::coordinator::root::*;
pub mod about {
    pub use redlockd_cluster::coordinator::caller_info::CallerInfo as About;
}
pub mod acquire {
    pub use redlockd_cluster::coordinator::acquire::{
        multi_key as bundle, vote_collector as ballot, wait_queue as line,
    };
    pub mod attempt {
        pub use redlockd_cluster::coordinator::acquire::attempt::{
            AcquireFailure, AcquireSpec, Grant, QueuePosition as LineView,
        };
    }
    pub mod grant {
        pub use redlockd_cluster::coordinator::acquire::grant::Grant;
    }
    pub mod spec {
        pub use redlockd_cluster::coordinator::acquire::request::{
            AcquireFailure, AcquireSpec, CallerInfo as About, GroupMigrationRole as Half,
            LeaseRequestContext as Demand, QueuePosition as LineView,
        };
    }
}
pub mod company {
    pub use redlockd_cluster::coordinator::client_activity::ClientActivity as Company;
}
pub mod history {
    pub use redlockd_cluster::coordinator::history::{
        HistoryEntry as Told, HistoryQueryResult as Recalled, LeaseEvent as Fate,
        LeaseObserver as Witness,
    };
}
pub mod holder {
    pub use redlockd_cluster::coordinator::holder_queries::{
        HolderInfo as Held, LockStatus as Holding, NodeLockState as Vote,
    };
}
pub mod lease {
    pub use redlockd_cluster::coordinator::lease::{
        LeaseAdoption as Adoption, LeaseStatus as Lease, ReleaseOutcome as Released,
    };
}
pub mod lease_id {
    pub use redlockd_engine::lease::identity::lease_id;
}
pub mod listing {
    pub use redlockd_cluster::coordinator::listing::{
        ListedLock as HeldName, LockListPage as Listing,
    };

    pub use crate::compat::first_release::coordinator::listing::*;
}
pub mod lock_id {
    pub use redlockd_cluster::coordinator::lock_id::{
        HeldKey, LockId, LockIdError, MultiKeyLeaseLocks as Keys,
    };
}
pub mod observer {
    pub use redlockd_cluster::coordinator::node_observer::{
        NodeObserver, RequestMetricsObserver as CallObserver,
    };
}
pub mod revoke {
    pub use redlockd_cluster::coordinator::revoke::{
        RevokeMode as Manner, RevokeOutcome as Revoked, RevokedLease as Taken,
    };
}
pub mod seating {
    pub use redlockd_cluster::coordinator::node_recovery::NodeRecovery as Seating;
}
pub mod token {
    pub use redlockd_cluster::coordinator::token::FencingCounter as Counter;
    pub mod blocks {
        pub use redlockd_cluster::coordinator::token::block_allocator::TokenBlockAllocator as Blocks;
    }
    pub mod designated {
        pub use redlockd_cluster::coordinator::token::designated_counter::{
            CounterServerClient as DesignatedCounter, IssuedToken as Minted,
            TokenReceiver as TokenTo,
        };
    }
    pub mod quorum {
        pub use redlockd_cluster::coordinator::token::quorum_counter::bucket;
    }
}
pub mod trees {
    pub use redlockd_cluster::coordinator::hierarchical_locks::RelatedPathLocks as Around;
}
pub mod watch {
    pub use redlockd_cluster::coordinator::watch::{Watch, WatchEvent as Event};

    pub use crate::compat::first_release::coordinator::watch::*;
}
