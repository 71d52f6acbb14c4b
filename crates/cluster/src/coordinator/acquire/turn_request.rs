//! Stores and reads turn requests, with which waiters at different proxies take turns at a busy
//! lock (`docs/design/protocol/wait-queues.md`, "Fairness between proxies").

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::LockName;
use redlockd_engine::waiting::turn_request::{REQUEST_TTL, encode, is_older};
use redlockd_redis::node::Key;
use redlockd_redis::node::calls::{Call, notes};
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;
use redlockd_redis::node::reserved_keys::TURN_PREFIX;
use tokio::time::Instant;

use super::request::{AcquireRequest, whole_millis};
use crate::coordinator::Coordinator;
use crate::coordinator::fanout::post_to_all;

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
        let text = encode(self.spec.total_wait(now)).into();
        let index = index_key(self.coordinator, &self.spec.name, self.spec.slots);
        self.post(notes::write_listed(self.key(id), text, whole_millis(REQUEST_TTL), index));
    }

    pub(super) fn withdraw(&mut self) {
        if let Some((id, _)) = self.stored.take() {
            self.post(notes::delete(&[self.key(id)]));
        }
    }

    fn key(&self, id: u64) -> Key {
        format!("{TURN_PREFIX}{}.{id:x}", self.coordinator.channels.proxy_id()).into()
    }

    fn post(&self, call: Call<()>) {
        let coordinator = self.coordinator;
        post_to_all(
            &coordinator.links,
            &Arc::new(DiscardReplyHandler),
            coordinator.now(),
            call.into(),
        );
    }
}

impl Drop for TurnRequest<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Returns the key that lists the requests. It contains the slot count, because a waiter with fewer
/// slots could not take a yielded one.
fn index_key(coordinator: &Coordinator, name: &LockName, slots: u32) -> Key {
    format!("{TURN_PREFIX}{slots}:{}", coordinator.key(name)).into()
}

/// Reads the other proxies' requests, and returns whether one is older than this proxy's first
/// waiter for `name`. A failed read finds none.
pub(super) async fn has_older_waiter(
    coordinator: &Coordinator,
    name: &LockName,
    slots: u32,
) -> bool {
    let index = coordinator.read_notes(vec![index_key(coordinator, name, slots)]).await;
    let Some(Some((index, _))) = index.first() else { return false };

    // The index still lists withdrawn requests.
    let own_id = coordinator.channels.proxy_id();
    let keys = Vec::from_iter(index.lines().filter(|key| !key.contains(own_id)).map(Key::from));
    let others = coordinator.read_notes(keys).await;

    let head = coordinator.wait_queues.queues().head(name);
    let own_wait = head.map(|head| head.spec.total_wait(coordinator.now())).unwrap_or_default();
    others.iter().flatten().any(|(text, left_ms)| is_older(text, *left_ms, own_wait))
}

/// Counts an exclusive grant to a waiter, and reads the requests in the background if that is
/// overdue.
pub(super) fn count_grant(coordinator: &Arc<Coordinator>, name: &LockName, slots: u32) {
    if !coordinator.turns.count_grant(name, slots) {
        return;
    }

    let (owner, name) = (coordinator.clone(), name.clone());
    coordinator.tasks.spawn(async move {
        if has_older_waiter(&owner, &name, slots).await {
            owner.turns.request(&name, owner.now());
        }
    });
}
