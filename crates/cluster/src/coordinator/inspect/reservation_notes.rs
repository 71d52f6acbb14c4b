//! Stores and reads the [notes](ReservationNote) that mark a waiter's reserved keys.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::lease::{LeaseId, LockName, LockValue};
use redlockd_engine::waiting::reservations::ReservationNote;
use redlockd_redis::node::Key;
use redlockd_redis::node::calls::notes;
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;

use super::lease_metadata::metadata_key;
use crate::coordinator::Coordinator;
use crate::coordinator::fanout::post_to_all;

/// The TTL of a note, which bounds how long it outlasts a reservation that is never granted.
const NOTE_TTL: Duration = Duration::from_secs(30);

pub(super) fn reservation_key(lease: LeaseId) -> Key {
    format!("{}:reserved", metadata_key(lease)).into()
}

impl Coordinator {
    /// Waits for `delay`, and then marks `leases` as the reservations of a caller that waits for
    /// `awaited`. Rewrites the marks until the future is dropped.
    pub(in crate::coordinator) async fn mark_as_reserved(
        &self,
        leases: Vec<LockValue>,
        awaited: LockName,
        delay: Duration,
    ) -> Infallible {
        if !delay.is_zero() {
            self.env.sleep_until(self.now() + delay).await;
        }

        let note = ReservationNote::Waiting(awaited);
        loop {
            self.write_reservation_notes(leases.iter(), &note);
            self.env.sleep_until(self.now() + NOTE_TTL / 3).await;
        }
    }

    /// Queues a write of `note` for each lease. The release of a granted lease deletes it.
    pub(in crate::coordinator) fn write_reservation_notes<'a>(
        &self,
        leases: impl Iterator<Item = &'a LockValue>,
        note: &ReservationNote,
    ) {
        let text: Arc<str> = note.write().into();
        for value in leases {
            self.metadata_cleanup.on_written(value, Duration::ZERO);
            let key = reservation_key(lease_id(value.as_str().as_bytes()));
            let write = notes::write(key, text.clone(), ceil_millis(NOTE_TTL));
            post_to_all(&self.links, &Arc::new(DiscardReplyHandler), self.now(), write.into());
        }
    }

    /// Returns the key for which the owner of each lease waits, or `None` for a granted lease.
    pub async fn awaited_keys(&self, leases: Vec<LeaseId>) -> Vec<Option<LockName>> {
        let keys = leases.into_iter().map(reservation_key).collect();
        let notes = self.read_notes_preferring(keys, ReservationNote::is_final).await;
        notes.into_iter().map(|note| ReservationNote::awaited_key(&note?.0)).collect()
    }
}
