//! Grants a lease in two groups of nodes while its lock migrates.
//!
//! See `docs/design/protocol/groups.md`, "Phases".

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redlockd_engine::fencing::Token;
use redlockd_engine::keyspace::routing_table::MigrationPhase;
use redlockd_engine::lease::validity::Validity;
use tokio::time::Instant;

use crate::coordinator::acquire::grant::{Grant, GrantedLocks};
use crate::coordinator::acquire::request::{AcquireError, AcquireRequest, GroupMigrationRole};
use crate::coordinator::inspect::history::LeaseObserver;
use crate::coordinator::lease::{KeyNodeGroups, LeaseRequest, RunningLeaseRequest};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NodeDiagnostic};

/// A newly granted lease on a lock that is migrating between two groups of nodes.
///
/// Both groups have granted the lease, and the client has not received it yet.
struct MigratingLease {
    // Fields drop in this order, so the destination copy is never held without the source copy.
    destination: DestinationLeaseCopy,
    source: Grant,
}

/// The copy of a migrating lock's lease in the destination group of nodes.
///
/// Dropping it releases the copy, unless the client has received the lease.
struct DestinationLeaseCopy {
    to: Arc<Coordinator>,
    id: LockId,
    is_delivered: AtomicBool,
}

impl Drop for DestinationLeaseCopy {
    fn drop(&mut self) {
        if !self.is_delivered.load(Ordering::Relaxed) {
            self.to.release_undelivered(&self.id);
        }
    }
}

impl GrantedLocks for MigratingLease {
    fn answer(&self) -> Option<(Validity, Duration)> {
        // Both copies have the same TTL and the source copy started first, so it expires first.
        self.source.answer()
    }

    fn lock_id(&self, token: Option<Token>) -> LockId {
        LockId { token, ..self.source.lock_id() }
    }

    fn started(&self) -> Instant {
        self.source.started()
    }

    fn contention_error(&self) -> AcquireError {
        self.source.contention_error()
    }

    fn delivered(&self, token: Option<Token>, observer: Option<&dyn LeaseObserver>) {
        self.destination.is_delivered.store(true, Ordering::Relaxed);
        self.source.mark_delivered(token, observer);
    }

    // Each copy releases itself on drop.
    fn abandon(&self) {}
}

/// Acquires a lock in the source group, and then copies the lease to the destination group.
pub(super) async fn acquire(
    from: &Arc<Coordinator>,
    to: &Arc<Coordinator>,
    phase: MigrationPhase,
    spec: &AcquireRequest,
) -> Result<Grant, AcquireError> {
    let source = from
        .acquire(AcquireRequest { migration_role: GroupMigrationRole::Source, ..spec.clone() })
        .await?;

    // The node addresses may have been reloaded during the wait.
    let from = from.latest();
    let to = to.latest();
    let id = source.lock_id();
    let source_token = source.token.clone();
    let destination =
        DestinationLeaseCopy { to: to.clone(), id: id.clone(), is_delivered: false.into() };
    let lease = MigratingLease { destination, source };

    // The source issues all tokens until the commit, so that an abort needs nothing from the
    // destination. The `DualWrite` phase cannot be aborted, and the destination issues its tokens.
    let token = if phase == MigrationPhase::DualWrite {
        to.copy_migrating_lease(&id, &id, spec.ttl, spec.received, spec.token_required)
            .await
            .map_err(map_destination_failure)?
    } else {
        let groups = KeyNodeGroups {
            destination: Some(to),
            is_migrating: true,
            is_applied: true,
            ..KeyNodeGroups::only(from)
        };
        let copy = RunningLeaseRequest::start(&id, LeaseRequest::Renew(spec.ttl), |_| groups);
        copy.is_held(copy.verdict().await).map_err(AcquireError::NoQuorum)?;
        source_token
    };

    if let Err(why) = &token
        && spec.token_required
    {
        return Err(AcquireError::NoToken(NodeDiagnostic {
            node: "fencing counter".into(),
            message: why.to_string(),
        }));
    }

    match lease.answer() {
        Some(_) => Ok(Grant::new(Arc::new(lease), token)),
        None => Err(AcquireError::TooLate { elapsed: from.now() - lease.started(), ttl: spec.ttl }),
    }
}

/// Converts a "lock is held" failure from a migration's destination group into a retryable error.
///
/// No other client can hold the lock there, so the conflicting value is left over from a failed
/// attempt.
fn map_destination_failure(failure: AcquireError) -> AcquireError {
    let message = "the lock is migrating to another group, where a key left by a failed acquire \
        attempt still blocks it";
    match failure {
        AcquireError::Contended { .. } => {
            AcquireError::NoQuorum(super::routing_error(message.to_owned()))
        }
        failure => failure,
    }
}
