//! Changes how long a lock stays unavailable after its lease has ended, without freeing it.
//!
//! Such a lock has a long hold, for example to run a job at most once a day.

use std::time::Duration;

use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::metadata::LeaseMetadata;
use redlockd_engine::lease::tombstone::TombstoneKind;
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::lease::{LockName, LockValue};
use redlockd_engine::operations::long_hold::DesiredHoldState;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::node::operation::CopyPrecondition;

use super::lock_routing::LockLocation;
use super::{NodeGroupRouter, routing_error};
use crate::coordinator::{Coordinator, NoQuorum};

/// The result of [`NodeGroupRouter::change_hold`].
#[derive(Debug)]
pub enum HoldChange {
    /// A quorum stores the new expiry time. The field is the value in the lock's key.
    Changed(LockValue),
    /// The lock has no long hold: it is free, or has only an ordinary lease.
    NoHold,
    /// The lease that created the long hold has not been released, so its holder might still be
    /// working.
    NotReleased,
}

impl NodeGroupRouter {
    /// Makes the long hold on the lock `name` expire `hold_for` from now.
    ///
    /// After an error, either the old or the new expiry time may apply.
    pub async fn change_hold(
        &self,
        name: &LockName,
        hold_for: Duration,
    ) -> Result<HoldChange, NoQuorum> {
        let changes = self.routing.changes();
        let LockLocation::In(group) = self.locate(name, name)? else {
            return Err(migration_error());
        };

        // A failed read reports the state of each node.
        group.get(name).await?;
        let outcome = write_next_version(group, name, hold_for)
            .await
            .map_err(|why| group.no_quorum_for(&why.to_string()))?;

        if self.routing.changes() == changes { Ok(outcome) } else { Err(migration_error()) }
    }

    /// Replaces the metadata (such as the reason) of the long hold on the lock `name`. The new
    /// metadata expires after `ttl`.
    pub async fn replace_hold_metadata(
        &self,
        name: &LockName,
        value: &LockValue,
        metadata: &LeaseMetadata,
        ttl: Duration,
    ) {
        let lease = lease_id(value.as_str().as_bytes());
        if let Ok(group) = self.coordinator_for(name) {
            group.replace_metadata(lease, metadata, ttl).await;
        }
    }
}

fn migration_error() -> NoQuorum {
    routing_error(
        "a hold cannot be changed while its prefix is migrating to another node group; \
         retry afterwards"
            .to_owned(),
    )
}

fn unconfirmed_hold() -> NodeErrorKind {
    NodeErrorKind::ServerError(
        "too few nodes confirm the hold on this lock; see `redlockd nodes`".into(),
    )
}

async fn write_next_version(
    group: &Coordinator,
    name: &LockName,
    hold_for: Duration,
) -> Result<HoldChange, NodeErrorKind> {
    let store = group.hold_store(group.key_prefix()).await?;
    let keys = store.keys(&[name.as_str()]);
    let readings = store.read(&keys).await?;

    let Some(hold) = readings[0].best_copy() else {
        return if readings[0].is_from_voters() {
            Ok(HoldChange::NoHold)
        } else {
            Err(unconfirmed_hold())
        };
    };
    if !hold.is_released() {
        return Ok(HoldChange::NotReleased);
    }

    let ms = ceil_millis(hold_for);
    let left_ms = ms + group.drift().drift_ms(ms);
    let hold = hold.with_time(left_ms).ok_or_else(unconfirmed_hold)?;
    let value = hold.value.clone();
    // No holder relies on a released lease, so the key may become shorter than any lease.
    let goals = [DesiredHoldState { hold: Some(hold), witness: None, longest_lease_ms: 0 }];

    let outcomes = store
        .copy(&store, store.nodes(), &keys, &readings, &goals, &CopyPrecondition::Always)
        .await;
    let outcome = outcomes.into_iter().next().unwrap_or_default();
    if !group.quorum().reached(outcome.writes) {
        return Err(outcome.error.unwrap_or_else(unconfirmed_hold));
    }

    // A resync could copy the old time from a node that has missed the change.
    if outcome.writes < group.quorum().listed() {
        let kind = TombstoneKind::MinimumHold(left_ms);
        store.store_tombstone(group.tombstone(kind, keys[0].clone(), &value)).await?;
    }
    Ok(HoldChange::Changed(value))
}
