//! Keeps the first release's import paths under `node` working.

/// Backward-compatible aliases for the submodules of `node` that were moved or renamed.
pub(crate) mod root {
    /// A backward-compatible alias for the module that is now `node::link::subscription`.
    pub mod ear {
        pub use redlockd_cluster::node::link::subscription::{
            MessageHandler as Hearing, Subscription as Ear, SubscriptionTimeouts as EarTiming,
        };
    }

    /// A backward-compatible alias for the module that is now `node::membership`.
    pub mod roster {
        pub use redlockd_cluster::node::membership::{
            ClockEstimate as ClockView, MembershipHandle as Seat, SharedMembershipState as Roster,
        };
    }

    /// A backward-compatible alias for the module that is now `node::connect::socket`.
    pub mod pipe {
        pub use crate::compat::first_release::node_connection::*;
    }

    /// A backward-compatible alias for the module that is now `node::pipeline`.
    pub mod talk {
        pub use crate::compat::first_release::node_pipeline::*;
    }

    pub use crate::compat::first_release::tls;
}

/// Backward-compatible aliases for renamed items of `node::mailbox`.
pub(crate) mod mailbox {
    pub use redlockd_cluster::node::link::operation_queue::DiscardReplyHandler as Nobody;
}

/// Backward-compatible aliases for items of `node::script` that were moved or renamed.
pub(crate) mod script {
    pub use redlockd_cluster::node::reserved_keys::{
        BLOCK_KEY as CEILING_KEY, RECORD_KEY as MARKER_KEY,
    };
    pub use redlockd_cluster::node::script_replies::{decode, decode_free};
    pub use redlockd_cluster::node::wire::script_replies::{server_error, time};
}
