//! Wakes local waiters when another proxy releases a lock
//! (`docs/design/protocol/wait-queues.md`, "Wake-ups").
//!
//! Each node has 256 pub/sub channels, and a release is published on the one that its name hashes
//! to. A proxy subscribes only to channels for which a caller has had to wait. A lost message
//! delays a waiter until its next poll.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::lease::LockName;
use redlockd_engine::operations::semaphore::slot_name;
use redlockd_engine::quorum::NodeIndex;
use redlockd_redis::node::link::subscription::MessageHandler;
use redlockd_redis::node::wire::pubsub_messages::{GrantedRetry, LockEvent, WaiterWakeupMessage};
use redlockd_redis::node::{PubSubChannel, ReleaseNotification, channel_number};
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::coordinator::Coordinator;

/// How long to stay subscribed to an unused channel, in case new waiters arrive.
const IDLE_SUBSCRIPTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The pub/sub channels that this proxy subscribes to, and the proxy's ID in published messages.
pub(in crate::coordinator) struct PubSubSubscriptions {
    interests: Mutex<BTreeMap<PubSubChannel, PubSubChannelSubscribers>>,
    /// The number of subscribed slots, for each wait queue that has subscribed. A lock that is not
    /// a semaphore has one slot.
    slots: Mutex<BTreeMap<LockName, u32>>,
    /// A random ID of this process.
    proxy_id: Arc<str>,
}

/// The waiters and watchers that need one pub/sub channel.
#[derive(Default)]
struct PubSubChannelSubscribers {
    /// The lock names on this channel whose wait queues have subscribed.
    names: BTreeSet<LockName>,
    /// The number of watches that use this channel.
    watchers: usize,
    /// The time at which the last waiter or watcher left.
    idle_since: Option<Instant>,
    /// The time since which this channel is subscribed on enough nodes to receive every release
    /// notification. `None` while it is not.
    covered_since: Option<Instant>,
}

impl PubSubSubscriptions {
    /// Creates an empty subscription set whose proxy ID is derived from `random`.
    pub(in crate::coordinator) fn new(random: u64) -> Self {
        Self {
            interests: Mutex::default(),
            slots: Mutex::default(),
            proxy_id: format!("{random:016x}").into(),
        }
    }

    fn interests(&self) -> MutexGuard<'_, BTreeMap<PubSubChannel, PubSubChannelSubscribers>> {
        self.interests.lock()
    }

    /// Adds a waiter or watcher to a pub/sub channel. `update` makes the change to the channel's
    /// subscribers.
    ///
    /// Calls `listen` if the channel is new.
    fn add(
        &self,
        channel: PubSubChannel,
        update: impl FnOnce(&mut PubSubChannelSubscribers),
        listen: impl FnOnce(),
    ) {
        let mut wanted = self.interests();
        if !wanted.contains_key(&channel) {
            listen();
        }
        let entry = wanted.entry(channel).or_default();
        update(entry);
        entry.idle_since = None;
    }

    /// Removes a waiter or watcher from a pub/sub channel. `update` makes the change to the
    /// channel's subscribers.
    ///
    /// Marks the channel idle if it has no waiters or watchers left.
    fn remove(
        &self,
        channel: PubSubChannel,
        now: Instant,
        update: impl FnOnce(&mut PubSubChannelSubscribers),
    ) {
        if let Some(entry) = self.interests().get_mut(&channel) {
            update(entry);
            if entry.names.is_empty() && entry.watchers == 0 {
                entry.idle_since = Some(now);
            }
        }
    }

    /// Returns the random ID that identifies this process to other proxies.
    pub(super) fn proxy_id(&self) -> &str {
        &self.proxy_id
    }

    fn is_own_message(&self, sender: &str) -> bool {
        sender.split_once('.').is_some_and(|(proxy, _)| proxy == &*self.proxy_id)
    }
}

impl Coordinator {
    /// Returns the number of the pub/sub channel that `name` hashes to.
    pub(in crate::coordinator) fn channel_number(&self, name: &LockName) -> u8 {
        channel_number(&self.settings.key_prefix, name.as_str())
    }

    /// Returns the channel on which releases of `name` are published.
    pub(in crate::coordinator) fn wake_channel(&self, name: &LockName) -> PubSubChannel {
        PubSubChannel::Wake(self.channel_number(name))
    }

    /// Returns the wake-up notification to attach to a release.
    pub(in crate::coordinator) fn wake_up(&self) -> ReleaseNotification {
        ReleaseNotification { sender: self.channels.proxy_id.clone() }
    }

    /// Subscribes to release notifications for the lock `name`.
    ///
    /// For a semaphore, subscribes for its first `slots` slots. Each slot is a separate lock with
    /// its own channel.
    pub(super) fn listen_for(&self, name: &LockName, slots: u32) {
        let mut queues = self.channels.slots.lock();
        let subscribed_slots = queues.get(name).copied().unwrap_or_default();
        if subscribed_slots >= slots {
            return;
        }
        queues.insert(name.clone(), slots);

        let mut confirmed_at = None;
        for slot in subscribed_slots..slots {
            let channel = self.wake_channel(&slot_name(name, slot));
            let add_name = |wanted: &mut PubSubChannelSubscribers| {
                wanted.names.insert(name.clone());
                confirmed_at = confirmed_at.max(wanted.covered_since);
            };
            self.channels.add(channel, add_name, || self.subscribe(channel));
        }

        // That confirmation woke only the queues that had already subscribed.
        if let Some(confirmed_at) = confirmed_at {
            self.wait_queues.on_subscription_change(name, confirmed_at);
        }
    }

    fn subscribe(&self, channel: PubSubChannel) {
        for link in &self.links {
            link.subscription().set_wanted(channel, true);
        }
    }

    /// Stops listening for releases of the lock `name` after its last waiter has left.
    pub(super) fn stop_listening_for(&self, name: &LockName) {
        let mut queues = self.channels.slots.lock();
        // A queue that never subscribed must not restart an idle timer, or free locks would keep
        // the channel open.
        let Some(&slots) = queues.get(name) else { return };
        // A new waiter may have arrived in the meantime.
        if self.wait_queues.has_waiters(name) {
            return;
        }
        queues.remove(name);

        for slot in 0..slots {
            let channel = self.wake_channel(&slot_name(name, slot));
            self.channels.remove(channel, self.env.now(), |wanted| {
                wanted.names.remove(name);
            });
        }
    }

    /// Subscribes to `channels` for a new watch.
    pub(in crate::coordinator) fn start_watching(&self, channels: &[PubSubChannel]) {
        for channel in channels {
            self.channels.add(*channel, |wanted| wanted.watchers += 1, || self.subscribe(*channel));
        }
    }

    /// Removes an ended watch from the pub/sub `channels`.
    pub(in crate::coordinator) fn stop_watching(&self, channels: &[PubSubChannel]) {
        let now = self.env.now();
        for channel in channels {
            self.channels.remove(*channel, now, |wanted| wanted.watchers -= 1);
        }
    }

    /// Unsubscribes from channels that have been idle for `IDLE_SUBSCRIPTION_TIMEOUT`. Called
    /// periodically.
    pub(in crate::coordinator) fn unsubscribe_idle(&self) {
        let now = self.env.now();
        let mut wanted = self.channels.interests();
        wanted.retain(|channel, entry| {
            let is_over =
                entry.idle_since.is_some_and(|since| now - since >= IDLE_SUBSCRIPTION_TIMEOUT);
            if is_over {
                for link in &self.links {
                    link.subscription().set_wanted(*channel, false);
                }
            }
            !is_over
        });
    }

    /// Returns whether this proxy will be notified of every release of the lock `name`.
    ///
    /// This requires a subscription on at least one node of every possible quorum.
    pub(super) fn receives_all_releases(&self, name: &LockName) -> bool {
        self.subscription_count(self.wake_channel(name)) >= self.needed_subscriptions()
    }

    fn subscription_count(&self, channel: PubSubChannel) -> usize {
        self.quorum()
            .members()
            .filter(|node| self.links[*node].subscription().is_subscribed(channel))
            .count()
    }

    fn needed_subscriptions(&self) -> usize {
        let quorum = self.quorum();
        quorum.listed() - quorum.size() + 1
    }

    /// Returns the node whose vote all waiters for the lock `name` request first.
    ///
    /// Starting at the same node avoids a split vote. Proxies that see the same voting nodes choose
    /// the same node.
    pub(super) fn first_node(&self, name: &LockName) -> NodeIndex {
        let nodes = self.links.len();
        let start = crc32fast::hash(name.as_str().as_bytes()) as usize % nodes;
        let mut in_order = (start..start + nodes).map(|node| node % nodes);
        in_order.find(|node| self.links[*node].can_serve()).unwrap_or(start)
    }

    /// Receives pub/sub messages from one node. Never returns.
    pub async fn run_subscription(self: Arc<Self>, node: NodeIndex) {
        let handler = NodeMessageHandler { coordinator: self.clone(), node, failures: 0.into() };
        self.links[node].run_subscription(&handler).await;
    }
}

/// The handler for pub/sub messages and subscription changes of one node.
struct NodeMessageHandler {
    coordinator: Arc<Coordinator>,
    node: NodeIndex,
    /// The number of failures since the last subscription, while the node was up.
    failures: AtomicU32,
}

impl MessageHandler for NodeMessageHandler {
    fn on_message(&self, message: &str) {
        let coordinator = &self.coordinator;
        if let Some(event) = LockEvent::read(message) {
            coordinator.on_lock_event(self.node, &event);
            return;
        }

        if let Some(GrantedRetry { request, attempt }) = GrantedRetry::read(message) {
            coordinator.wait_queues.on_retry_granted(request, attempt);
            return;
        }

        let Some(freed) = WaiterWakeupMessage::read(message) else { return };
        if coordinator.channels.is_own_message(freed.sender) {
            return;
        }
        // A standby node also publishes, but must not count towards the quorum of wake-ups.
        let quorum = coordinator.quorum();
        if !quorum.includes(self.node) {
            return;
        }

        let name =
            freed.key.strip_prefix(&*coordinator.settings.key_prefix).map(LockName::parse_stored);
        // A key that is not a valid lock name under our prefix belongs to another program.
        if let Some(Ok(name)) = name {
            let from_first_node = coordinator.first_node(&name) == self.node;
            coordinator.wait_queues.on_remote_release(&name, freed.sender, from_first_node, quorum);
        }
    }

    fn on_subscribed(&self, channels: &[PubSubChannel]) {
        let coordinator = &self.coordinator;
        self.failures.store(0, Ordering::Relaxed);
        coordinator.metrics.node(self.node).set_subscribed(true);
        debug!(
            node = &**coordinator.links[self.node].address(),
            channels = channels.len(),
            "subscribed to lock notification channels"
        );

        // Releases before the subscription were missed, so wake the affected waiters.
        let now = coordinator.now();
        let mut names: Vec<LockName> = Vec::new();
        {
            let mut wanted = coordinator.channels.interests();
            for channel in channels {
                let enough =
                    coordinator.subscription_count(*channel) >= coordinator.needed_subscriptions();
                if enough
                    && let Some(entry) = wanted.get_mut(channel)
                    && entry.covered_since.is_none()
                {
                    entry.covered_since = Some(now);
                    names.extend(entry.names.iter().cloned());
                }
            }
        }

        for name in &names {
            coordinator.wait_queues.on_subscription_change(name, now);
        }
        coordinator.review_watches();
    }

    fn on_silence(&self) {
        self.coordinator.metrics.node(self.node).set_subscribed(false);
    }

    fn on_disconnected(&self, why: &str) {
        let link = &self.coordinator.links[self.node];
        // The link logs a node that is down. A single failure may be only a closed connection.
        if link.is_up() && self.failures.fetch_add(1, Ordering::Relaxed) == 1 {
            warn!(
                node = &**link.address(),
                why,
                "cannot subscribe to lock events, so waiters poll and watches report a gap; check \
                 the server's maxclients, its free memory and the user's permission for channels"
            );
        }

        // These waiters have chosen a long sleep because they expected a notification.
        let mut names: Vec<LockName> = Vec::new();
        for (channel, wanted) in self.coordinator.channels.interests().iter_mut() {
            let subscriptions = self.coordinator.subscription_count(*channel);
            let is_lost = subscriptions < self.coordinator.needed_subscriptions();
            if is_lost && wanted.covered_since.take().is_some() {
                names.extend(wanted.names.iter().cloned());
            }
        }

        for name in &names {
            self.coordinator.wait_queues.on_subscription_change(name, self.coordinator.now());
        }
        self.coordinator.review_watches();
        self.coordinator.metrics.node(self.node).set_subscribed(false);
    }
}
