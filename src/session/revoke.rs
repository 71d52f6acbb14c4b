//! Locks that are taken away, by an operator or by a caller who takes over: written down first, and told to the holder's session if that is here.

use std::time::Duration;

use serde_json::{Value, json};
use tracing::warn;

use crate::access::claim::{Claim, Unwritten};
use crate::coordinator::NoQuorum;
use crate::coordinator::acquire::attempt::{AcquireFailure, AcquireSpec, Grant};
use crate::coordinator::revoke::{Manner, Revoked};
use crate::engine::lease::{LeaseId, LockName, Owner};

use super::Sessions;

/// What is to be revoked, and why.
pub struct Revocation {
    /// Of which lock.
    pub name: LockName,
    /// One line.
    pub reason: String,
    /// Only this lease.
    pub lease: Option<LeaseId>,
    /// How.
    pub manner: Manner,
}

impl Revocation {
    fn facts(&self) -> Vec<(&'static str, Value)> {
        vec![("name", json!(self.name.as_str())), ("reason", json!(self.reason)), ("now", json!(self.manner == Manner::Now))]
    }
}

impl Sessions {
    /// For a caller who has the right. Nothing is done unless the audit file has it.
    pub async fn revoke(&self, what: &Revocation, by: &Claim) -> Result<Result<Revoked, NoQuorum>, Unwritten> {
        by.ensure("revoke", what.facts()).await?;
        Ok(self.revoke_all(what, by).await)
    }

    /// Revokes a lock unless it can be had at once, and waits for it. The try comes first, so that a retry does not revoke its own grant.
    pub async fn take_over(&self, spec: AcquireSpec, by: &Claim) -> Result<Result<Grant, AcquireFailure>, Unwritten> {
        match self.coordinator.acquire(AcquireSpec { wait: Duration::ZERO, ..spec.clone() }).await {
            Err(AcquireFailure::Contended { .. }) => {}
            outcome => return Ok(outcome),
        }
        let reason = format!("{} takes over", spec.owner.as_ref().map_or("another caller", Owner::as_str));
        let what = Revocation { name: spec.name.clone(), reason, lease: None, manner: Manner::RunsOut };
        Ok(match self.revoke(&what, by).await? {
            Ok(_) => self.coordinator.acquire(spec).await,
            Err(no_quorum) => Err(AcquireFailure::NoQuorum(no_quorum)),
        })
    }

    async fn revoke_all(&self, what: &Revocation, by: &Claim) -> Result<Revoked, NoQuorum> {
        let &Revocation { ref name, lease, manner, .. } = what;
        let mut all = if lease.is_some() { Vec::new() } else { self.coordinator.leases(name).await? };
        // The one who has it longest comes last: when that lease has ended, the lock is free.
        let last = if all.len() > 1 { Some(all.remove(0)) } else { lease };
        for lease in all.into_iter().filter(|_| last != lease) {
            self.tell_revoked(&self.coordinator.revoke(name, Some(lease), manner).await?, what, by);
        }
        let revoked = match self.coordinator.revoke(name, last, manner).await? {
            // It has ended meanwhile.
            Revoked::Other(_) if last != lease => Revoked::Free,
            revoked => revoked,
        };
        self.tell_revoked(&revoked, what, by);
        Ok(revoked)
    }

    /// The log, the audit file, those who ask later, and the session of the holder, if it is here.
    fn tell_revoked(&self, revoked: &Revoked, what @ Revocation { name, reason, .. }: &Revocation, claim: &Claim) {
        let (Revoked::Ending(taken) | Revoked::Deleted(taken)) = revoked else { return };
        let by = claim.known().ok().flatten().map_or("an operator".to_owned(), |identity| identity.name.clone());
        let (lease, owner) = (taken.lease.to_string(), taken.owner.as_ref().map_or("", Owner::as_str));
        let now = matches!(revoked, Revoked::Deleted(_));
        warn!(name = name.as_str(), lease, owner, %by, reason, now, "a lock was revoked");
        claim.tell("revoked", [what.facts(), vec![("lease", json!(lease)), ("owner", json!(owner))]].concat());
        self.coordinator.tell_revoked(name, &taken.value, taken.left, &format!("by {by}: {reason}"));
        self.revoked(&taken.value, &format!("revoked by {by}: {reason}"));
    }
}
