//! Stores and reads turn requests, with which waiters at different proxies take turns at a busy
//! lock (`docs/design/protocol/wait-queues.md`, "Fairness between proxies").

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::voting::round::MetadataKeyValue;
use redlockd_engine::waiting::turn_request::{REQUEST_TTL, encode};
use tokio::time::Instant;

use super::request::AcquireRequest;
use super::vote_collector::whole_millis;
use crate::coordinator::Coordinator;
use crate::coordinator::fanout::post_to_all;
use crate::node::link::operation_queue::DiscardReplyHandler;
use crate::node::reserved_keys::TURN_PREFIX;
use crate::node::{Key, Operation};

/// The shortest interval between two writes of one request.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The turn request of the first waiter in a queue. Dropping it withdraws the request.
pub(super) struct TurnRequest<'a> {
    coordinator: &'a Coordinator,
    spec: &'a AcquireRequest,
    /// The request's random ID and the time of its last write, or `None` if it is not stored.
    stored: Option<(u64, Instant)>,
}

impl<'a> TurnRequest<'a> {
    pub(super) fn new(coordinator: &'a Coordinator, spec: &'a AcquireRequest) -> Self {
        Self { coordinator, spec, stored: None }
    }

    /// Stores or refreshes the request.
    pub(super) fn store(&mut self) {
        let now = self.coordinator.now();
        let id = match self.stored {
            Some((_, written)) if now < written + REFRESH_INTERVAL => return,
            Some((id, _)) => id,
            None => self.coordinator.env.random(),
        };

        self.stored = Some((id, now));
        self.post(Operation::WriteNote {
            key: self.key(id),
            text: encode(self.spec.total_wait(now)).into(),
            ms: whole_millis(REQUEST_TTL),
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

    /// Returns the text and remaining TTL of the other proxies' requests. A failed read returns none.
    pub(super) async fn read_others(&self) -> Vec<MetadataKeyValue> {
        let index = self.coordinator.read_notes(vec![self.index_key()]).await.pop().flatten();
        let Some((index, _)) = index else { return Vec::new() };

        // The index still lists withdrawn requests.
        let own_id = self.coordinator.channels.proxy_id();
        let keys = Vec::from_iter(index.lines().filter(|key| !key.contains(own_id)).map(Key::from));
        self.coordinator.read_notes(keys).await.into_iter().flatten().collect()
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
