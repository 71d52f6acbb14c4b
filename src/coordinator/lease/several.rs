//! One lease on several locks (kinds.md, section 3): each operation is done for all of them at once, and what becomes of one becomes of all.

use crate::coordinator::NoQuorum;
use crate::engine::validity::Validity;

use super::{Lease, Released};

/// A lease stands while every one of its locks does, and as long as the one that ends first.
pub(crate) fn all_stand(leases: Vec<Result<Lease, NoQuorum>>) -> Result<Lease, NoQuorum> {
    let (mut all, mut unknown): (Option<Lease>, _) = (None, None);
    for lease in leases {
        match lease {
            Ok(lease) => all = Some(all.map_or(lease, |all| both(all, lease))),
            Err(no_quorum) => unknown = Some(no_quorum),
        }
    }
    match (all, unknown) {
        (Some(all), None) => Ok(all),
        // What is lost is lost, whatever the others are. For how long these stand is not known.
        (Some(all), Some(_)) if !all.held => Ok(Lease { validity: None, ..all }),
        (_, Some(no_quorum)) => Err(no_quorum),
        (None, None) => unreachable!("a lease has a lock"),
    }
}

fn both(one: Lease, other: Lease) -> Lease {
    let served_for = one.served_for.max(other.served_for);
    // Each counts from its own answer.
    let left = |lease: Lease| lease.validity.and_then(|left| left.less(served_for - lease.served_for));
    Lease {
        held: one.held && other.held,
        revoked: one.revoked || other.revoked,
        validity: left(one).zip(left(other)).map(|(one, other): (Validity, Validity)| one.min(other)),
        served_for,
    }
}

/// All of them were given back, or some had been lost.
pub(crate) fn all_released(released: Vec<Result<Released, NoQuorum>>) -> Result<Released, NoQuorum> {
    let released = released.into_iter().collect::<Result<Vec<Released>, NoQuorum>>()?;
    Ok(if released.contains(&Released::NotHeld) { Released::NotHeld } else { Released::Released })
}
