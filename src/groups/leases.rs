//! What holders ask about their leases. One on several names began in one group, and a move may have parted them since: then each is asked for where it is.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::coordinator::NoQuorum;
use crate::coordinator::lease::several::{all_released, all_stand};
use crate::coordinator::lease::{Adoption, Lease, Released};
use crate::coordinator::lock_id::LockId;
use crate::engine::lease::Ttl;

use super::Groups;

/// Does it for the whole lease, or for each of its locks if they are apart, or were parted under it.
macro_rules! whole_or_parts {
    ($groups:expr, $together:expr, $id:ident => $work:expr) => {{
        if !$groups.is_parted($id) {
            let outcome = $work.await;
            if outcome.is_ok() || !$groups.is_parted($id) {
                return outcome;
            }
        }
        let parts = $id.parts().unwrap_or_default();
        $together(join_all(parts.iter().map(|$id| $work)).await)
    }};
}

impl Groups {
    fn is_parted(&self, id: &LockId) -> bool {
        id.bundle.is_some() && self.apart(id.names()).is_some()
    }

    /// Lets the TTL of a lease count from now.
    pub async fn renew(&self, id: &LockId, ttl: Ttl, received: Instant) -> Result<Lease, NoQuorum> {
        whole_or_parts!(self, all_stand, id => self.renew_in_place(id, ttl, received))
    }

    /// Lets others share a lock that its holder has alone.
    pub async fn let_others_in(&self, id: &LockId, ttl: Ttl, received: Instant) -> Result<Lease, NoQuorum> {
        whole_or_parts!(self, all_stand, id => self.let_others_in_in_place(id, ttl, received))
    }

    /// Whether a lease still holds.
    pub async fn check(&self, id: &LockId, received: Instant) -> Result<Lease, NoQuorum> {
        whole_or_parts!(self, all_stand, id => self.check_in_place(id, received))
    }

    /// Gives a lease back, and keeps the lock from others for a while.
    pub async fn release_and_keep(&self, id: &LockId, keep_for: Duration) -> Result<Released, NoQuorum> {
        whole_or_parts!(self, all_released, id => self.release_and_keep_in_place(id, keep_for))
    }

    /// Gives a lease back with the session that ends.
    pub async fn release_what_stands(&self, id: &LockId) -> Result<Released, NoQuorum> {
        whole_or_parts!(self, all_released, id => self.release_what_stands_in_place(id))
    }

    /// Lets a lease go on as another one.
    pub async fn adopt(&self, adoption: &mut Adoption, received: Instant) -> Result<Lease, NoQuorum> {
        let Some(mut parts) = adoption.parts().filter(|_| self.is_parted(&adoption.old)) else {
            return self.adopt_in_place(adoption, received).await;
        };
        let leases = join_all(parts.iter_mut().map(|part| self.adopt_in_place(part, received))).await;
        adoption.becomes(parts);
        all_stand(leases)
    }
}
