//! Stores and reads turn requests, with which waiters at different proxies take turns at a busy
//! lock (`docs/design/protocol/wait-queues.md`, "Fairness between proxies").

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::request::KeyRequest;
use super::vote_collector::whole_millis;
use crate::coordinator::Coordinator;
use crate::coordinator::fanout::post_to_all;
use crate::node::operation_queue::DiscardReplyHandler;
use crate::node::reserved_keys::TURN_PREFIX;
use crate::node::{Key, Operation};

/// The shortest TTL of a request.
const MIN_REQUEST_TTL: Duration = Duration::from_secs(4);

/// The time by which a new request outlasts its waiter's sleep.
const TTL_MARGIN: Duration = Duration::from_secs(2);

/// The margin below which a request is written again. It covers a yield or an attempt.
const REFRESH_MARGIN: Duration = Duration::from_millis(1_500);

/// The turn request of the first waiter in a queue. Dropping it withdraws the request.
pub(super) struct TurnRequest<'a> {
    coordinator: &'a Coordinator,
    spec: &'a KeyRequest,
    /// The request's random ID and its expiry, or `None` if it is not stored.
    stored: Option<(u64, Instant)>,
}

impl<'a> TurnRequest<'a> {
    pub(super) fn new(coordinator: &'a Coordinator, spec: &'a KeyRequest) -> Self {
        Self { coordinator, spec, stored: None }
    }

    /// Stores or refreshes the request, so that it lasts beyond the waiter's `next_attempt`.
    pub(super) fn store(&mut self, next_attempt: Option<Instant>) {
        let now = self.coordinator.now();
        let sleep = next_attempt.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        let id = match self.stored {
            Some((_, expiry)) if now + sleep + REFRESH_MARGIN < expiry => return,
            Some((id, _)) => id,
            None => self.coordinator.env.random(),
        };

        let ttl = MIN_REQUEST_TTL.max(sleep + TTL_MARGIN);
        self.stored = Some((id, now + ttl));
        self.post(Operation::WriteNote {
            key: self.key(id),
            text: "1".into(),
            ms: whole_millis(ttl),
            list: self.index_key(),
        });
    }

    pub(super) fn withdraw(&mut self) {
        if let Some((id, _)) = self.stored.take() {
            self.post(Operation::WriteMetadata {
                key: self.key(id),
                line: "".into(),
                ms: 0,
                before: None,
            });
        }
    }

    /// Returns the keys of the other proxies' requests. A failed read returns none.
    pub(super) async fn read_others(&self) -> Vec<Key> {
        let index = self.coordinator.read_notes(vec![self.index_key()]).await.pop().flatten();
        let Some((index, _)) = index else { return Vec::new() };

        // The index still lists withdrawn requests.
        let own_id = self.coordinator.channels.proxy_id();
        let keys = Vec::from_iter(index.lines().filter(|key| !key.contains(own_id)).map(Key::from));
        let notes = self.coordinator.read_notes(keys.clone()).await;
        keys.into_iter().zip(notes).filter_map(|(key, note)| note.and(Some(key))).collect()
    }

    fn key(&self, id: u64) -> Key {
        format!("{TURN_PREFIX}{}.{id:x}", self.coordinator.channels.proxy_id()).into()
    }

    /// Returns the key that lists the requests. It contains the slot count, because a waiter with
    /// fewer slots could not take a yielded one.
    fn index_key(&self) -> Key {
        format!("{TURN_PREFIX}{}:{}", self.spec.slots, self.coordinator.key(&self.spec.name)).into()
    }

    fn post(&self, op: Operation) {
        let coordinator = self.coordinator;
        post_to_all(&coordinator.links, &Arc::new(DiscardReplyHandler), coordinator.now(), op);
    }
}

impl Drop for TurnRequest<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
