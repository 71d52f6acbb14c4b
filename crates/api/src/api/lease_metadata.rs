//! Adds lease metadata to `Get`, `List` and `Overview` responses.
//!
//! The metadata consists of the hold time, last renewal, proxy, peer address and reason.

use std::time::Duration;

use redlockd_engine::lease::{LeaseId, LockName};
use redlockd_engine::operations::long_hold::HoldRequestMetadata;

use super::handle::Api;
use crate::proto::{self, get_response, proto_duration};

impl Api {
    /// Fills in the lease metadata of every holder in a `Get` response.
    pub(super) async fn add_holder_metadata(
        &self,
        name: &LockName,
        mut response: proto::GetResponse,
    ) -> proto::GetResponse {
        let mut holders = all_holders(&mut response);
        let leases: Vec<_> =
            holders.iter().map(|holder| (name.clone(), parse_lease_id(&holder.lease))).collect();
        let remaining: Vec<_> = holders
            .iter()
            .map(|holder| (parse_lease_id(&holder.lease), proto::duration(holder.time_left)))
            .collect();
        let (metadata, renewals) = futures::join!(
            self.router.lease_metadata(&leases),
            self.router.times_since_renewal(name, &remaining)
        );

        for ((holder, metadata), renewed_ago) in holders.iter_mut().zip(metadata).zip(renewals) {
            holder.renewed_ago = renewed_ago.map(proto_duration);
            if let Some((metadata, held_for)) = metadata {
                let (peer, identity) = split_peer(&metadata.peer, held_for);
                holder.held_for = Some(proto_duration(held_for));
                if holder.hold_left.is_none() && identity.is_some() && holder.holders == 0 {
                    holder.hold_left = holder.time_left;
                }
                holder.proxy = metadata.proxy;
                holder.peer = peer;
                holder.reason = metadata.reason;
                holder.identity = identity.unwrap_or_default();
            }
            // A hold starts with its grant.
            holder.hold_left.take_if(|_| holder.waiting);
            holder.hold_ends_in = self.hold_ends_in(holder.hold_left);
        }
        response
    }

    /// Fills in the lease metadata of every lock in a listing.
    pub(super) async fn add_lock_metadata(&self, locks: &mut [proto::HeldLock]) {
        let leases = listed_leases(locks);
        let metadata = self.router.lease_metadata(&leases).await;

        for ((lock, (name, _)), metadata) in locks.iter_mut().zip(&leases).zip(metadata) {
            let mut is_hold = false;
            if let Some((metadata, held_for)) = metadata {
                let (peer, identity) = split_peer(&metadata.peer, held_for);
                is_hold = identity.is_some();
                lock.held_for = Some(proto_duration(held_for));
                lock.proxy = metadata.proxy;
                lock.peer = peer;
                lock.reason = metadata.reason;
                lock.identity = identity.unwrap_or_default();
            }

            // Without metadata, a long key may be another program's.
            is_hold |= lock.held_for.is_some()
                && self.router.outlasts_leases(name, proto::duration(lock.time_left));
            lock.hold_left =
                lock.time_left.filter(|_| is_hold && lock.holders == 0 && !lock.waiting);
            lock.hold_ends_in = self.hold_ends_in(lock.hold_left);
        }
    }

    fn hold_ends_in(
        &self,
        hold_left: Option<prost_types::Duration>,
    ) -> Option<prost_types::Duration> {
        hold_left.map(|left| proto_duration(self.router.expiry_of(proto::duration(Some(left)))))
    }
}

/// Returns every holder that a `Get` response describes.
pub(super) fn all_holders(response: &mut proto::GetResponse) -> Vec<&mut proto::Holder> {
    let held = if let Some(get_response::State::Held(held)) = &mut response.state {
        Some(held)
    } else {
        None
    };
    let tree = response.tree.as_mut().and_then(|tree| tree.holder.as_mut());
    held.into_iter().chain(&mut response.holders).chain(tree).collect()
}

/// Splits a lease's stored `peer` field into the client's address and identity.
///
/// The identity is the one that reserved the lock with `hold_for`. It is `None` if the lock was not
/// reserved, or if the reservation has ended.
fn split_peer(stored: &str, held_for: Duration) -> (String, Option<String>) {
    let (peer, origin) = HoldRequestMetadata::split(stored);
    let identity = origin.filter(|origin| held_for < origin.length).map(|origin| origin.identity);
    (peer.to_owned(), identity)
}

/// Returns the name and the lease ID of each entry of a listing.
pub(super) fn listed_leases(locks: &[proto::HeldLock]) -> Vec<(LockName, LeaseId)> {
    let leases = locks.iter().map(|lock| {
        LockName::parse_stored(&lock.name).map(|name| (name, parse_lease_id(&lock.lease)))
    });
    leases.collect::<Result<_, _>>().unwrap_or_default()
}

pub(super) fn parse_lease_id(text: &str) -> LeaseId {
    LeaseId::parse(text).unwrap_or(LeaseId(0))
}
