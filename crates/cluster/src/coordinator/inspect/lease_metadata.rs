//! Stores and reads lease metadata: grant time, proxy, caller address and reason.
//!
//! Metadata is stored on the nodes under a separate key. It is written once a lease is one second
//! old, or immediately if the caller gave a reason. Some renewals refresh it.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use redlockd_engine::lease::metadata::{
    LeaseMetadata, hides_renewals, is_refresh_due, time_since_renewal,
};
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::lease::{HoldMode, LeaseId, LockValue, Ttl};
use redlockd_engine::quorum::NodeIndex;
use tokio::time::Instant;

use crate::coordinator::caller_info::CallerInfo;
use crate::coordinator::fanout::post_to_all;
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, named_call};
use redlockd_engine::lease::identity::lease_id;
use redlockd_redis::node::Key;
use redlockd_redis::node::calls::{Call, notes};
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;

pub(in crate::coordinator) fn metadata_key(lease: LeaseId) -> Key {
    format!("redlockd:about:{lease}").into()
}

/// Returns the key under which `diagnostic_notes.lua` records the lease's last renewal.
pub(super) fn renewal_key(lease: LeaseId) -> Key {
    format!("{}:renewed", metadata_key(lease)).into()
}

fn metadata_key_of(value: &LockValue) -> Key {
    metadata_key(lease_id(value.as_str().as_bytes()))
}

/// Returns the call that deletes a lease's metadata.
pub(in crate::coordinator) fn delete_metadata(lease: LeaseId) -> Call<()> {
    notes::delete(&[metadata_key(lease)])
}

impl Coordinator {
    /// Queues the deletion of a lease's metadata on the nodes, without waiting for replies.
    pub(crate) fn delete_metadata(&self, lease: LeaseId) {
        post_to_all(
            &self.links,
            &Arc::new(DiscardReplyHandler),
            self.env.now(),
            delete_metadata(lease).into(),
        );
    }

    /// Replaces a lease's metadata and its TTL on every node that replies.
    pub(crate) async fn replace_metadata(
        &self,
        lease: LeaseId,
        metadata: &LeaseMetadata,
        ttl: Duration,
    ) {
        self.delete_metadata(lease);

        let ms = ceil_millis(LeaseMetadata::key_ttl(ttl));
        let write = notes::write(metadata_key(lease), metadata.write().into(), ms);
        join_all(self.links.iter().map(|link| named_call::send(link, write.clone(), &*self.env)))
            .await;
    }

    /// Writes the metadata of leases that have reached one second of age. Called periodically.
    pub(in crate::coordinator) fn publish_pending_metadata(&self) {
        for (id, caller_info, ttl) in self.lease_cache.take_unpublished(self.env.now()) {
            self.write_metadata(&id, &caller_info, ttl, None);
        }

        // Another proxy may have released such a lease. Its metadata therefore ends with its TTL,
        // unless a renewal rewrites it.
        for (id, left) in self.young_readers.take_due(self.env.now()) {
            let text = self.metadata_of(&id, &CallerInfo::default()).write().into();
            let write = notes::write(metadata_key_of(&id.value), text, ceil_millis(left));
            post_to_all(&self.links, &Arc::new(DiscardReplyHandler), self.env.now(), write.into());
        }
    }

    /// Caches a lease that was delivered to its holder, and writes its metadata immediately if the
    /// caller gave a reason.
    pub(in crate::coordinator) fn on_granted(
        &self,
        id: &LockId,
        (started, ttl): (Instant, Ttl),
        handovers: u32,
        caller_info: &Arc<CallerInfo>,
    ) {
        let has_reason = !caller_info.reason.is_empty();
        // Cache exclusive leases only: a cache entry implies that its holder excludes all others.
        if id.mode == HoldMode::Exclusive {
            let unpublished = if has_reason { None } else { Some(caller_info.clone()) };
            self.cache_lease(id, started, started + ttl.as_duration(), handovers, unpublished);
        }

        if has_reason {
            self.write_metadata(id, caller_info, ttl.as_duration(), None);
        }
    }

    /// Rewrites a renewed lease's metadata on the nodes if a refresh is due or the lease has moved
    /// to a new lock ID.
    ///
    /// `left` is the remaining time of the key. `before` is the previous lock value if the value
    /// changed.
    pub(in crate::coordinator) fn refresh_metadata(
        &self,
        id: &LockId,
        (ttl, left): (Ttl, Duration),
        before: Option<&LockValue>,
    ) {
        let age = self.env.wall_clock().duration_since(id.granted_at).unwrap_or_default();
        let ttl = ttl.as_duration();

        if before.is_some() || is_refresh_due(age, ttl) || hides_renewals(left, ttl) {
            let before = before.unwrap_or(&id.value);
            self.write_metadata(id, &CallerInfo::default(), ttl, Some(before));
        }
    }

    /// Queues a write of a lease's metadata on the nodes.
    ///
    /// For a renewal, `before` is the lease's previous lock value. For a grant, it is `None`.
    pub(in crate::coordinator) fn write_metadata(
        &self,
        id: &LockId,
        caller_info: &CallerInfo,
        ttl: Duration,
        before: Option<&LockValue>,
    ) {
        let age = self.env.wall_clock().duration_since(id.granted_at).unwrap_or_default();
        self.metadata_cleanup.on_written(&id.value, age);

        let ms = u64::try_from(LeaseMetadata::key_ttl(ttl).as_millis()).unwrap_or(u64::MAX);
        let key = metadata_key_of(&id.value);
        let text = self.metadata_of(id, caller_info).write().into();
        let write = match before {
            None => notes::write(key, text, ms),
            Some(before) if *before == id.value => notes::renew(key.clone(), text, ms, key),
            Some(before) => notes::renew(key, text, ms, metadata_key_of(before)),
        };
        post_to_all(&self.links, &Arc::new(DiscardReplyHandler), self.env.now(), write.into());
    }

    fn metadata_of(&self, id: &LockId, caller_info: &CallerInfo) -> LeaseMetadata {
        let since = id.granted_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        LeaseMetadata {
            since_ms: u64::try_from(since.as_millis()).unwrap_or_default(),
            proxy: self.name().to_owned(),
            peer: caller_info.peer.clone(),
            reason: caller_info.reason.clone(),
        }
    }

    /// Reads the grant time of each lease, in Unix milliseconds, from a single node. Intended for
    /// bulk reads. Returns an empty vector if the read fails.
    pub(super) async fn held_since(
        &self,
        node: NodeIndex,
        leases: impl Iterator<Item = LeaseId>,
    ) -> Vec<Option<u64>> {
        let keys: Vec<Key> = leases.map(metadata_key).collect();
        if keys.is_empty() {
            return Vec::new();
        }

        let read = named_call::send(&self.links[node], notes::read(&keys), &*self.env);
        let Ok((notes, _)) = read.await else { return Vec::new() };
        notes
            .iter()
            .map(|(text, _)| LeaseMetadata::read(text).map(|metadata| metadata.since_ms))
            .collect()
    }

    /// Returns the time since each lease was last renewed, or `None` if no renewal is recorded.
    /// `leases` pairs each lease ID with its remaining validity.
    pub(crate) async fn times_since_renewal(
        &self,
        leases: &[(LeaseId, Duration)],
    ) -> Vec<Option<Duration>> {
        let keys = leases.iter().map(|(lease, _)| renewal_key(*lease)).collect();
        let records = self.read_notes(keys).await;

        records
            .into_iter()
            .zip(leases)
            .map(|(record, (_, validity))| self.renewal_age(record?, *validity))
            .collect()
    }

    /// Estimates the time since a renewal from its record, whose text is the record's initial TTL.
    fn renewal_age(
        &self,
        (text, left_ms): (Arc<str>, u64),
        validity: Duration,
    ) -> Option<Duration> {
        let record_ttl = Duration::from_millis(text.parse().ok()?);
        let record_left = Duration::from_millis(left_ms);
        let drift = Duration::from_millis(self.settings.drift.drift_ms(ceil_millis(validity)));
        Some(time_since_renewal(record_ttl, record_left, validity + drift))
    }

    /// Returns each lease's stored metadata and how long it has been held, or `None` for a lease
    /// without metadata.
    pub async fn lease_metadata(
        &self,
        leases: impl Iterator<Item = LeaseId>,
    ) -> Vec<Option<(LeaseMetadata, Duration)>> {
        let keys = leases.map(metadata_key).collect();
        let notes = self.read_notes_preferring(keys, LeaseMetadata::has_caller).await;
        let now = Duration::from_millis(self.wall_ms());

        notes
            .into_iter()
            .map(|note| {
                let (text, _) = note?;
                let metadata = LeaseMetadata::read(&text)?;
                let held_for = now.saturating_sub(Duration::from_millis(metadata.since_ms));
                Some((metadata, held_for))
            })
            .collect()
    }
}
