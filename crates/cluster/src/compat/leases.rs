//! Deprecated methods that look up whether a lease was downgraded to a shared lock.
//!
//! The lease state machine has made them unnecessary.

use redlockd_engine::lease::HoldMode;
use redlockd_engine::lease::identity::LeaseIdentity;

use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum};

impl Coordinator {
    #[doc(hidden)]
    #[deprecated = "every operation accepts the lock ID of a downgraded lease"]
    pub async fn resolve_mode(&self, id: &LockId) -> Result<LockId, NoQuorum> {
        let leases = self.leases_with_values(&id.name).await?;
        let is_shared = leases.iter().any(|(held, value)| {
            held.mode == HoldMode::Shared
                && LeaseIdentity::of(value).is_some_and(|found| found == id.value.identity())
        });
        Ok(if is_shared { id.shared() } else { id.clone() })
    }

    #[doc(hidden)]
    #[deprecated = "every operation accepts the lock ID of a downgraded lease"]
    #[expect(deprecated, reason = "this is the earlier name of that method")]
    pub async fn as_it_is(&self, id: &LockId) -> Result<LockId, NoQuorum> {
        self.resolve_mode(id).await
    }
}
