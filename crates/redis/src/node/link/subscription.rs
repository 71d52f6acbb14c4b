//! Maintains a node's pub/sub subscriptions. A separate connection is open while any channel is
//! needed, and is replaced when it fails.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlock_types::text::format_duration;
use redlockd_engine::waiting::backoff::Backoff;
use tokio::sync::Notify;

use crate::node::time_and_random::Env;
use crate::node::{ConnectionError, Node, PubSubChannel, PubSubConnection};

/// The backoff between attempts to reopen the pub/sub connection.
///
/// Missing a lock release notification in the meantime is safe, and only delays waiters.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The idle time after which the pub/sub connection is checked for liveness.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A callback for a node's pub/sub messages and subscription changes. It runs on the connection's
/// task, so it must be fast and must not block.
pub trait MessageHandler: Send + Sync {
    /// Handles a message from a subscribed channel.
    fn on_message(&self, message: &str);

    /// Handles a confirmed subscription. Messages published on `channels` before this were missed.
    fn on_subscribed(&self, channels: &[PubSubChannel]);

    /// Called when the pub/sub connection is closed because no channel is needed any more.
    fn on_silence(&self);

    /// Handles a connection failure. No messages arrive until the subscriptions are restored.
    fn on_disconnected(&self, why: &str);
}

/// The state of the proxy's pub/sub subscriptions on one node: the requested channels and the
/// confirmed ones.
#[derive(Default)]
pub struct Subscription {
    state: Mutex<SubscriptionState>,
    changed: Notify,
}

#[derive(Default)]
struct SubscriptionState {
    wanted: BTreeSet<PubSubChannel>,
    subscribed: BTreeSet<PubSubChannel>,
}

/// The timeouts of a pub/sub connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscriptionTimeouts {
    /// The timeout for opening the connection.
    pub connect: Duration,
    /// The timeout for a subscribe or unsubscribe command.
    pub answer: Duration,
}

impl Subscription {
    fn state(&self) -> MutexGuard<'_, SubscriptionState> {
        self.state.lock()
    }

    /// Adds `channel` to the set of channels to subscribe to, or removes it if `wanted` is false.
    ///
    /// Adding a channel for lock releases also adds [`PubSubChannel::Waiters`], without which nodes
    /// announce no releases. One command subscribes to both, so that no release is missed in
    /// between.
    pub fn set_wanted(&self, channel: PubSubChannel, wanted: bool) {
        let changed = {
            let wants = &mut self.state().wanted;
            let changed = if wanted { wants.insert(channel) } else { wants.remove(&channel) };
            if wants.iter().any(|channel| matches!(channel, PubSubChannel::Wake(_))) {
                wants.insert(PubSubChannel::Waiters);
            } else {
                wants.remove(&PubSubChannel::Waiters);
            }
            changed
        };
        if changed {
            self.changed.notify_one();
        }
    }

    /// Returns the channels whose subscription the node has confirmed.
    pub fn subscribed_channels(&self) -> BTreeSet<PubSubChannel> {
        self.state().subscribed.clone()
    }

    /// Returns whether the node has confirmed the subscription to `channel`.
    pub fn is_subscribed(&self, channel: PubSubChannel) -> bool {
        self.state().subscribed.contains(&channel)
    }

    /// Maintains the pub/sub connection and its subscriptions, reconnecting after failures. Never
    /// returns.
    ///
    /// The connection is open only while a channel is requested.
    pub(super) async fn run(
        &self,
        node: &dyn Node,
        env: &dyn Env,
        timeouts: SubscriptionTimeouts,
        handler: &dyn MessageHandler,
    ) {
        let mut failures = 0;
        loop {
            self.until_wanted().await;
            let Err(why) = self.listen(node, env, timeouts, handler, &mut failures).await else {
                handler.on_silence();
                continue;
            };

            self.state().subscribed.clear();
            handler.on_disconnected(&why.to_string());
            failures += 1;
            env.sleep_until(env.now() + RECONNECT_BACKOFF.delay(failures, env.random())).await;
        }
    }

    async fn until_wanted(&self) {
        while self.state().wanted.is_empty() {
            self.changed.notified().await;
        }
    }

    /// Opens one pub/sub connection and passes its messages to `handler`. Returns `Ok` once no
    /// channel is needed any more.
    async fn listen(
        &self,
        node: &dyn Node,
        env: &dyn Env,
        timeouts: SubscriptionTimeouts,
        handler: &dyn MessageHandler,
        failures: &mut u32,
    ) -> Result<(), ConnectionError> {
        let mut listener =
            with_timeout(timeouts.connect, env, node.listen_on_current_server()).await?;
        loop {
            self.sync_channels(&*listener, env, timeouts, handler).await?;
            if self.state().subscribed.is_empty() {
                return Ok(());
            }
            *failures = 0;

            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                message = listener.next() => handler.on_message(&message?),
                () = env.sleep_until(env.now() + HEARTBEAT_INTERVAL) => {
                    let any: Vec<PubSubChannel> = self.state().subscribed.first().copied().into_iter().collect();
                    with_timeout(timeouts.answer, env, listener.subscribe(&any)).await?;
                }
            }
        }
    }

    /// Subscribes and unsubscribes until the confirmed channels match the requested ones.
    async fn sync_channels(
        &self,
        listener: &dyn PubSubConnection,
        env: &dyn Env,
        timeouts: SubscriptionTimeouts,
        handler: &dyn MessageHandler,
    ) -> Result<(), ConnectionError> {
        let new: Vec<PubSubChannel> = {
            let state = self.state();
            state.wanted.difference(&state.subscribed).copied().collect()
        };
        if !new.is_empty() {
            with_timeout(timeouts.answer, env, listener.subscribe(&new)).await?;
            self.state().subscribed.extend(&new);
            handler.on_subscribed(&new);
        }

        // Remove them before unsubscribing, so that a channel that is requested again is
        // resubscribed.
        let old: Vec<PubSubChannel> = {
            let SubscriptionState { wanted, subscribed } = &mut *self.state();
            let old = subscribed.difference(wanted).copied().collect();
            subscribed.retain(|channel| wanted.contains(channel));
            old
        };
        if !old.is_empty() {
            with_timeout(timeouts.answer, env, listener.unsubscribe(&old)).await?;
        }
        Ok(())
    }
}

async fn with_timeout<T>(
    bound: Duration,
    env: &dyn Env,
    work: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    tokio::select! {
        biased;
        outcome = work => outcome,
        () = env.sleep_until(env.now() + bound) => {
            Err(ConnectionError::Closed(format!("the pub/sub connection timed out after {}", format_duration(bound)).into()))
        }
    }
}
