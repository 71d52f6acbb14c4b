//! Passes a coordinator's work to a new coordinator when the proxy reloads its node addresses.
//!
//! The two coordinators have separate connections and act like two proxies, so safety does not
//! depend on the moment of the switch.

use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, select};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::{Coordinator, FencingCounter};

/// The state of a coordinator's replacement by a newer one.
pub(super) struct Replacement {
    successor: OnceLock<Arc<Coordinator>>,
    /// Cancelled when the coordinator is replaced or the proxy drains. Waiters then leave.
    ends_waits: CancellationToken,
    /// Cancelled when the coordinator's connections must close.
    stopped: CancellationToken,
}

impl Replacement {
    pub(super) fn new(draining: &CancellationToken) -> Self {
        Self {
            successor: OnceLock::new(),
            ends_waits: draining.child_token(),
            stopped: CancellationToken::new(),
        }
    }
}

impl Coordinator {
    /// Sends this coordinator's waiters to `successor`.
    pub(crate) fn replace_with(&self, successor: &Arc<Self>) {
        // The router replaces each coordinator only once.
        let _ = self.replacement.successor.set(successor.clone());
        self.replacement.ends_waits.cancel();
        self.metrics.tasks(0);
    }

    /// Returns the newest coordinator that has replaced this one, or else this one.
    pub(crate) fn latest(self: &Arc<Self>) -> &Arc<Self> {
        self.replacement.successor.get().map_or(self, |successor| successor.latest())
    }

    /// Returns whether another coordinator serves this one's callers from now on.
    pub(crate) fn is_replaced(&self) -> bool {
        self.replacement.successor.get().is_some() && !self.is_draining()
    }

    /// Waits until this coordinator is replaced or the proxy starts draining.
    pub(crate) async fn waits_end(&self) {
        self.replacement.ends_waits.cancelled().await;
    }

    /// Waits until this coordinator is replaced.
    pub(crate) async fn replaced(&self) {
        self.waits_end().await;
        if !self.is_replaced() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether the address of `node` leads to a server of another cluster or node.
    pub(crate) fn has_wrong_server(&self, node: usize) -> bool {
        self.links[node].has_wrong_server()
    }

    /// Lets other proxies move to another counter server, because this proxy's file names one too.
    pub(crate) fn yield_counter(&self) {
        if let FencingCounter::Designated(counter) = &self.counter {
            counter.yield_server();
        }
    }

    /// Closes this coordinator's connections and ends its background tasks.
    pub(crate) fn stop(&self) {
        self.replacement.stopped.cancel();
    }

    /// Returns a future that completes when this coordinator's background tasks must end.
    pub(crate) fn stopped(&self) -> WaitForCancellationFutureOwned {
        self.replacement.stopped.clone().cancelled_owned()
    }

    /// Wraps `task`, so that it ends when this coordinator stops.
    pub fn until_stopped(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let stopped = Box::pin(self.stopped());
        Box::pin(async move { drop(select(task, stopped).await) })
    }
}
