//! A lease in two groups of nodes at once: what the one that had its lock has done, the one that will have it does too (protocol section 12).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::coordinator::acquire::grant::{Grant, Locks};
use crate::coordinator::acquire::spec::{AcquireFailure, AcquireSpec, Demand};
use crate::coordinator::history::Witness;
use crate::coordinator::lease::several::all_stand;
use crate::coordinator::lease::{Adoption, Lease, Released};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum, NodeWord};
use crate::engine::fencing::Token;
use crate::engine::lease::Ttl;
use crate::engine::validity::Validity;

/// What was had first, until its client knows of both halves.
struct Halves {
    // Given back in this order: nobody has the second half without the first one.
    second: Second,
    first: Grant,
}

/// Given back if its client never hears of it.
struct Second {
    to: Arc<Coordinator>,
    id: LockId,
    is_delivered: AtomicBool,
}

impl Drop for Second {
    fn drop(&mut self) {
        if !self.is_delivered.load(Ordering::Relaxed) {
            self.id.parts().unwrap_or_else(|| vec![self.id.clone()]).iter().for_each(|part| self.to.let_go(part));
        }
    }
}

impl Locks for Halves {
    fn answer(&self) -> Option<(Validity, Duration)> {
        // Both last as long from their beginnings, and the second one begins later.
        self.first.answer()
    }

    fn lock_id(&self, token: Option<Token>) -> LockId {
        LockId { token, ..self.first.lock_id() }
    }

    fn started(&self) -> Instant {
        self.first.started()
    }

    fn held(&self) -> AcquireFailure {
        self.first.held()
    }

    fn delivered(&self, token: Option<Token>, witness: Option<&dyn Witness>) {
        self.second.is_delivered.store(true, Ordering::Relaxed);
        self.first.told(token, witness);
    }

    // Each half gives itself back.
    fn abandon(&self) {}
}

/// Has the lock that was granted where it was stand where it will be, too. The token is of the group that will have it.
pub(super) async fn complete(
    first: Grant,
    from: &Arc<Coordinator>,
    to: &Arc<Coordinator>,
    spec: &AcquireSpec,
) -> Result<Grant, AcquireFailure> {
    let id = first.lock_id();
    let second = Second { to: to.clone(), id: id.clone(), is_delivered: false.into() };
    let token = to.stand(&id, &id, spec.ttl, spec.received).await.map_err(not_there_yet)?;
    if let Err(why) = &token
        && spec.token_required
    {
        return Err(AcquireFailure::NoToken(NodeWord { node: "fencing counter".into(), said: why.to_string() }));
    }
    let halves = Halves { second, first };
    match halves.answer() {
        Some(_) => Ok(Grant::new(Arc::new(halves), token)),
        None => Err(AcquireFailure::TooLate { elapsed: from.now() - spec.received, ttl: spec.ttl }),
    }
}

/// What was done to a lease where it was is done where it will be. Else nothing has become of it: its holder keeps the time that it had.
pub(super) async fn follow(
    lease: Lease,
    from: &Arc<Coordinator>,
    to: &Arc<Coordinator>,
    id: &LockId,
    before: &LockId,
    ttl: Ttl,
    received: Instant,
) -> Result<Lease, NoQuorum> {
    if !lease.held || mutant!("moving-lease-stays-behind") {
        return Ok(lease);
    }
    let id = from.as_it_is(id).await?;
    match to.stand(&id, before, ttl, received).await {
        Ok(_) => Ok(lease),
        Err(failure) => match not_there_yet(failure) {
            AcquireFailure::NoQuorum(no_quorum) => Err(no_quorum),
            _ => Err(not_there("it took too long")),
        },
    }
}

/// Each lock by itself. Where one is lost, the others are its holder's for a time still: with their old values in the new group, the session that had them
/// would free them there.
pub(super) async fn adopt(
    from: &Arc<Coordinator>,
    to: &Arc<Coordinator>,
    adoption: &mut Adoption,
    received: Instant,
) -> Result<Lease, NoQuorum> {
    let Some(mut parts) = adoption.parts().filter(|_| !mutant!("rest-of-a-bundle-stays-behind")) else {
        return adopt_one(from, to, adoption, received).await;
    };
    let leases = join_all(parts.iter_mut().map(|part| adopt_one(from, to, part, received))).await;
    adoption.becomes(parts);
    all_stand(leases)
}

async fn adopt_one(
    from: &Arc<Coordinator>,
    to: &Arc<Coordinator>,
    adoption: &mut Adoption,
    received: Instant,
) -> Result<Lease, NoQuorum> {
    let lease = from.adopt(adoption, Demand { received, is_half: true }).await?;
    follow(lease, from, to, &adoption.new, &adoption.old, adoption.ttl, received).await
}

/// A holder is about to be told how long its lease lasts where it was. That may come of a renewal which did not reach where it will be.
pub(super) async fn confirm(
    lease: Lease,
    from: &Arc<Coordinator>,
    to: &Arc<Coordinator>,
    id: &LockId,
    received: Instant,
) -> Result<Lease, NoQuorum> {
    let Some(ms) = lease.validity.map(Validity::as_millis).filter(|_| !mutant!("checked-lease-stays-behind")) else {
        return Ok(lease);
    };
    let ttl = Ttl::from_millis((ms + from.drift().drift_ms(ms)).max(Ttl::SHORTEST_MS), Ttl::LONGEST).unwrap_or(Ttl::LONGEST);
    follow(lease, from, to, id, id, ttl, received).await
}

/// A lease was given back. It may not have stood yet where it will be, or not any more where it was.
pub(super) fn either(first: Result<Released, NoQuorum>, second: Result<Released, NoQuorum>) -> Result<Released, NoQuorum> {
    match (first, second) {
        (Ok(Released::NotHeld), second) => second,
        (first, _) => first,
    }
}

/// Nobody else can have it there: what is in the way is a rest of something that failed, and goes soon.
fn not_there_yet(failure: AcquireFailure) -> AcquireFailure {
    match failure {
        AcquireFailure::Contended { .. } => {
            AcquireFailure::NoQuorum(not_there("what is left of another try is in the way for a moment"))
        }
        failure => failure,
    }
}

fn not_there(why: &str) -> NoQuorum {
    let said = format!("the lock is on its way to another group of nodes, and does not stand there yet: {why}");
    super::by_the_table(said)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_was_not_held_only_if_both_groups_say_so() {
        let silent = || Err(not_there("silent"));
        assert_eq!(either(Ok(Released::NotHeld), silent()), silent());
        assert_eq!(either(silent(), Ok(Released::NotHeld)), silent());
        assert_eq!(either(Ok(Released::NotHeld), Ok(Released::Released)), Ok(Released::Released));
    }
}
