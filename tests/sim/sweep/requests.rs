//! The conflicting acquire requests of each lock kind.

use redlockd_engine::lease::{HoldMode, Ttl};

use super::case::{Case, CaseOperation, Kind};
pub use crate::partial::ttl;
use crate::world::proxy::LockRequest;
pub use crate::world::proxy::exclusive;

/// Every name that a holder or a rival can be granted.
pub const NAMES: [&str; 5] = ["jobs/a", "jobs/a#1", "jobs/b", "//jobs/a", "//jobs/a/b"];

impl Kind {
    pub fn holder_request(self, ttl: Ttl) -> LockRequest {
        let on = |name| exclusive(name, "the holder", ttl);
        match self {
            Self::Exclusive => on("jobs/a"),
            Self::Hold | Self::RepairedHold => {
                LockRequest { hold_for: Some(ttl.as_duration() * 7 / 2), ..on("jobs/a") }
            }
            Self::ReturningHold => {
                LockRequest { hold_for: Some(ttl.as_duration() * 6), ..on("jobs/a") }
            }
            Self::Shared | Self::TwoReaders => {
                LockRequest { mode: HoldMode::Shared, ..on("jobs/a") }
            }
            Self::Semaphore => LockRequest { slots: 2, ..on("jobs/a") },
            Self::MultiName => LockRequest { more: vec![on("jobs/b").name], ..on("jobs/a") },
            Self::Subtree => LockRequest { subtree: true, ..on("//jobs/a") },
            Self::Path => on("//jobs/a/b"),
        }
    }

    /// Returns the prefix that covers both requests.
    pub fn prefix(self) -> &'static str {
        if matches!(self, Self::Subtree | Self::Path) { "//jobs" } else { "jobs/" }
    }
}

impl Case {
    pub fn rival_request(&self, ttl: Ttl) -> LockRequest {
        let on = |name| exclusive(name, "the rival", ttl);
        match self.kind {
            Kind::Exclusive
            | Kind::Shared
            | Kind::TwoReaders
            | Kind::Hold
            | Kind::RepairedHold
            | Kind::ReturningHold => on("jobs/a"),
            Kind::Semaphore => LockRequest { slots: 2, ..on("jobs/a") },
            Kind::MultiName => on("jobs/b"),
            Kind::Subtree => on("//jobs/a/b"),
            // A minimum hold blocks only the exact name (see `docs/lock-types.md`).
            Kind::Path if self.operation == CaseOperation::MinimumHold => on("//jobs/a/b"),
            Kind::Path => LockRequest { subtree: true, ..on("//jobs/a") },
        }
    }
}
