//! Builds protobuf responses from the results of lock operations.

use std::time::Duration;

use redlockd_cluster::coordinator::acquire::attempt::Grant;
use redlockd_cluster::coordinator::acquire::request::QueuePosition;
use redlockd_cluster::coordinator::inspect::hierarchical_locks::RelatedPathLocks;
use redlockd_cluster::coordinator::inspect::holder_queries::{
    HolderInfo, LockStatus, NodeLockState,
};
use redlockd_cluster::coordinator::inspect::listing::{ListedLock, LockListPage};
use redlockd_cluster::coordinator::inspect::watch::WatchEvent;
use redlockd_cluster::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::fencing::Token;
use redlockd_engine::lease::validity::Validity;
use redlockd_engine::lease::{HoldMode, LockName, OwnerLabel};
use redlockd_engine::operations::semaphore::slot_of;
use redlockd_engine::voting::reply::StoredLock;

use crate::api::page_token;
use crate::proto::{self, proto_duration};
use crate::session::LeaseAtRisk;

/// Returns the number of the semaphore slot that a lease holds, or 0 if the lock is not a
/// semaphore.
pub fn slot(id: &LockId) -> u32 {
    slot_of(id.name.as_str()).map_or(0, |(_, slot)| slot)
}

/// Converts a lock mode to its protobuf enum value.
pub(crate) fn proto_mode(mode: HoldMode) -> i32 {
    match mode {
        HoldMode::Exclusive => proto::LockMode::Exclusive.into(),
        HoldMode::Shared => proto::LockMode::Shared.into(),
    }
}

/// Builds the `Acquire` response for a granted lock.
pub fn granted(grant: &Grant, validity: Validity, served_for: Duration) -> proto::AcquireResponse {
    use proto::granted::Fencing;
    let fencing = match &grant.token {
        Ok(token) => Fencing::FencingToken(token.get()),
        Err(why) => Fencing::NoToken(proto::NoToken {
            reason: format!("no fencing token could be issued: {why}"),
        }),
    };

    let id = grant.lock_id();
    proto::AcquireResponse {
        outcome: Some(proto::acquire_response::Outcome::Granted(proto::Granted {
            lock_id: id.encode(),
            slot: slot(&id),
            fencing: Some(fencing),
            validity: Some(proto_duration(validity.as_duration())),
            served_for: Some(proto_duration(served_for)),
            hold_for: None,
        })),
    }
}

/// Builds the response for an acquire that found the lock held by another caller.
pub fn contended(
    owner: Option<OwnerLabel>,
    retry_after: Duration,
    shared_holders: u32,
    position: QueuePosition,
    name: Option<&LockName>,
) -> proto::Contended {
    proto::Contended {
        owner: label(owner.as_ref()),
        retry_after: Some(proto_duration(retry_after)),
        place_in_line: saturating_u32(position.waiters_ahead),
        expected_wait: position.expected.map(proto_duration),
        holders: shared_holders,
        name: name.map(|name| name.as_str().to_owned()).unwrap_or_default(),
        ..proto::Contended::default()
    }
}

/// Converts a count to `u32`. Counts are limited to a million, so it does not saturate in practice.
fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns the lock name to show to clients.
///
/// The internal key of a subtree lock is shown as the path that the client requested.
pub(crate) fn display_name(name: &LockName) -> &str {
    name.subtree_root().unwrap_or(name.as_str())
}

/// Returns the owner label as a protobuf string, which is empty if there is no owner.
pub fn label(owner: Option<&OwnerLabel>) -> String {
    owner.map(|owner| owner.as_str().to_owned()).unwrap_or_default()
}

/// Converts the result of a release to its protobuf enum.
pub(crate) fn release_outcome(released: ReleaseOutcome) -> proto::ReleaseOutcome {
    match released {
        ReleaseOutcome::Released => proto::ReleaseOutcome::Released,
        ReleaseOutcome::NotHeld => proto::ReleaseOutcome::NotHeld,
    }
}

/// Builds the `Renew` response, which reports the lease as either renewed or lost.
pub fn renewed(lease: LeaseStatus) -> proto::RenewResponse {
    use proto::renew_response::Outcome;
    let validity =
        Some(proto_duration(lease.validity.map(Validity::as_duration).unwrap_or_default()));
    let served_for = Some(proto_duration(lease.served_for));
    let outcome = if lease.held {
        Outcome::Renewed(proto::Renewed { validity, served_for })
    } else {
        Outcome::Lost(proto::Lost { validity, served_for, revoked: lease.revoked })
    };
    proto::RenewResponse { outcome: Some(outcome) }
}

/// Builds the `Check` response. A lease without remaining validity is reported as not held.
pub fn checked(lease: LeaseStatus, id: &LockId) -> proto::CheckResponse {
    use proto::check_response::Outcome;
    use proto::still_held::Fencing;
    let validity = match lease.validity {
        Some(validity) if lease.held => validity,
        _ => return proto::CheckResponse { outcome: Some(Outcome::NotHeld(proto::NotHeld {})) },
    };

    let fencing = match id.token.map(Token::get) {
        Some(token) => Fencing::FencingToken(token),
        None => Fencing::NoToken(granted_without_token()),
    };
    let held = proto::StillHeld {
        validity: Some(proto_duration(validity.as_duration())),
        served_for: Some(proto_duration(lease.served_for)),
        name: id.name.as_str().to_owned(),
        fencing: Some(fencing),
        shared: Some(id.mode == HoldMode::Shared),
    };
    proto::CheckResponse { outcome: Some(Outcome::Held(held)) }
}

/// Returns the `NoToken` explanation for a lease that was granted without a fencing token.
pub(crate) fn granted_without_token() -> proto::NoToken {
    proto::NoToken { reason: "the lock was granted without a fencing token".to_owned() }
}

/// Builds the `Get` response for a lock: its holders, its waiters and its state on each Redis node.
pub fn holding(
    holding: LockStatus,
    around: &RelatedPathLocks,
    waiters: usize,
    queue: Vec<proto::Waiter>,
) -> proto::GetResponse {
    use proto::get_response::State;
    let state = match &holding.held {
        Some(held) => {
            let subtree = around.is_subtree && held.mode == HoldMode::Exclusive;
            State::Held(proto::Holder { subtree, ..holder(0, held) })
        }
        None => State::Free(proto::Free {}),
    };
    let votes = holding.votes.into_iter().map(|(node, vote)| node_vote(&node, vote)).collect();
    let holders = holding.shared_holders.iter().map(|held| holder(0, held)).collect();
    let tree = around.above.as_ref();
    let tree = tree.map(|(name, held)| proto::TreeHolder {
        name: name.as_str().to_owned(),
        holder: Some(holder(0, held)),
    });

    proto::GetResponse {
        state: Some(state),
        votes,
        waiters: saturating_u32(waiters),
        line: queue,
        holders,
        leases_below: around.below,
        tree,
        ..proto::GetResponse::default()
    }
}

/// Builds the `Get` response for a semaphore.
///
/// The state is `Held` only if all slots are taken. In that case, the response shows the holder
/// whose lease expires first.
pub fn holders(
    holders: &[(u32, HolderInfo)],
    slots: u32,
    waiters: usize,
    queue: Vec<proto::Waiter>,
) -> proto::GetResponse {
    use proto::get_response::State;
    let is_full = holders.len() == slots as usize;
    let state = match holders.iter().min_by_key(|(_, held)| held.left) {
        Some((slot, held)) if is_full => State::Held(holder(*slot, held)),
        _ => State::Free(proto::Free {}),
    };

    let holders = holders.iter().map(|(slot, held)| holder(*slot, held)).collect();
    proto::GetResponse {
        state: Some(state),
        waiters: saturating_u32(waiters),
        line: queue,
        holders,
        ..proto::GetResponse::default()
    }
}

fn holder(slot: u32, held: &HolderInfo) -> proto::Holder {
    proto::Holder {
        owner: label(held.owner.as_ref()),
        time_left: Some(proto_duration(held.left)),
        fencing_token: held.token.map(Token::get),
        slot,
        lease: held.lease.to_string(),
        revoked: held.revoked,
        released: held.released,
        hold_left: held.released.then(|| proto_duration(held.left)),
        holders: held.shared_holders,
        mode: proto_mode(held.mode),
        ..proto::Holder::default()
    }
}

fn node_vote(node: &str, vote: NodeLockState) -> proto::NodeVote {
    use proto::NodeVoteState;
    let (state, stored, detail) = match vote {
        NodeLockState::Holder(stored) => (NodeVoteState::Holder, Some(stored), String::new()),
        NodeLockState::Other(stored) => {
            let detail = if stored.value.is_none() {
                "wrong type: the Redis key holds a value that is not a lock"
            } else {
                ""
            };
            (NodeVoteState::Other, Some(stored), detail.to_owned())
        }
        NodeLockState::Free => (NodeVoteState::Free, None, String::new()),
        NodeLockState::Unknown(why) => (NodeVoteState::Unknown, None, why),
    };

    proto::NodeVote {
        node: node.to_owned(),
        state: state.into(),
        owner: label(stored.as_ref().and_then(StoredLock::owner).as_ref()),
        time_left: stored
            .and_then(|stored| stored.left_ms)
            .map(|ms| proto_duration(Duration::from_millis(ms))),
        detail,
    }
}

/// Builds the `List` response for one page of held locks.
pub fn listing(listing: LockListPage, restricted: bool) -> proto::ListResponse {
    proto::ListResponse {
        next_page_token: listing.next_after.as_ref().map(page_token::encode).unwrap_or_default(),
        locks: listing.held.into_iter().map(held_lock).collect(),
        restricted,
    }
}

/// Converts a session lease that is at risk of expiring to its protobuf message.
pub fn at_risk(lease: LeaseAtRisk) -> proto::LeaseAtRisk {
    proto::LeaseAtRisk {
        name: lease.name.as_str().to_owned(),
        owner: label(lease.owner.as_ref()),
        validity: Some(proto_duration(lease.left)),
        detail: lease.why,
    }
}

/// Converts one held lock of a listing to its protobuf message.
pub(crate) fn held_lock(held: ListedLock) -> proto::HeldLock {
    proto::HeldLock {
        name: held.name.as_str().to_owned(),
        owner: label(held.owner.as_ref()),
        time_left: Some(proto_duration(held.left)),
        fencing_token: held.token.map(Token::get),
        waiters: saturating_u32(held.waiters),
        nodes: saturating_u32(held.nodes),
        holders: held.shared_holders,
        mode: proto_mode(if held.shared_holders > 0 {
            HoldMode::Shared
        } else {
            HoldMode::Exclusive
        }),
        lease: held.lease.to_string(),
        revoked: held.revoked,
        ..proto::HeldLock::default()
    }
}

/// Converts a lock event to a `Watch` response.
pub fn event(event: WatchEvent) -> proto::WatchResponse {
    use proto::WatchEventKind as Kind;
    match event {
        WatchEvent::Complete => {
            proto::WatchResponse { kind: Kind::Complete.into(), ..proto::WatchResponse::default() }
        }
        WatchEvent::Gap(cause) => proto::WatchResponse {
            kind: Kind::Gap.into(),
            detail: cause.to_string(),
            ..proto::WatchResponse::default()
        },
        WatchEvent::Granted(name, mode, owner, ttl) => {
            grant_event(Kind::Granted, &name, mode, owner, ttl)
        }
        WatchEvent::HandedOver(name, owner, ttl) => {
            grant_event(Kind::HandedOver, &name, HoldMode::Exclusive, owner, ttl)
        }
        WatchEvent::Released(name, mode) => lock_event(Kind::Released, &name, mode),
        WatchEvent::Expired(name, mode) => lock_event(Kind::Expired, &name, mode),
    }
}

fn lock_event(
    kind: proto::WatchEventKind,
    name: &LockName,
    mode: HoldMode,
) -> proto::WatchResponse {
    proto::WatchResponse {
        kind: kind.into(),
        name: name.as_str().to_owned(),
        mode: proto_mode(mode),
        ..proto::WatchResponse::default()
    }
}

fn grant_event(
    kind: proto::WatchEventKind,
    name: &LockName,
    mode: HoldMode,
    owner: Option<OwnerLabel>,
    ttl: Duration,
) -> proto::WatchResponse {
    proto::WatchResponse {
        owner: label(owner.as_ref()),
        ttl: Some(proto_duration(ttl)),
        ..lock_event(kind, name, mode)
    }
}
