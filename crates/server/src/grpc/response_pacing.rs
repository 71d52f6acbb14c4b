//! Sends a burst of unary responses in two halves.
//!
//! One reply from Redis completes all calls of a connection together. If their responses also left
//! together, the client, the proxy and Redis would take turns. With two halves, the client works on
//! the first while the proxy works on the second.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The smallest number of calls on one connection whose responses are split.
const MIN_BURST: usize = 32;

/// The largest number of open calls at the proxy at which responses are split. More callers leave
/// no core idle, so the further writes would only cost time.
const MAX_OPEN_CALLS: usize = 96;

/// The number of requests for which the proxy counts as busy after it has exceeded
/// [`MAX_OPEN_CALLS`]. Even at a busy proxy, most calls are in transit at times.
const BUSY_REQUESTS: usize = 4_096;

/// Counters of the calls of all connections.
#[derive(Default)]
struct ProxyLoad {
    open: AtomicUsize,
    /// The number of further requests for which no responses are split.
    busy_for: AtomicUsize,
}

/// Counters of one connection's calls.
#[derive(Default)]
pub(super) struct ResponsePacer {
    proxy: Arc<ProxyLoad>,
    open: AtomicUsize,
    /// The number of responses since the latest request.
    answered: AtomicUsize,
}

impl ResponsePacer {
    /// Returns a pacer for another connection of the same proxy.
    pub(super) fn for_connection(&self) -> Self {
        Self { proxy: self.proxy.clone(), open: 0.into(), answered: 0.into() }
    }

    /// Counts a call until the returned value is dropped.
    pub(super) fn begin(&self) -> OpenCall<'_> {
        let busy_for = match self.proxy.open.fetch_add(1, Relaxed) {
            MAX_OPEN_CALLS.. => BUSY_REQUESTS,
            _ => self.proxy.busy_for.load(Relaxed).saturating_sub(1),
        };
        self.proxy.busy_for.store(busy_for, Relaxed);

        self.open.fetch_add(1, Relaxed);
        self.answered.store(0, Relaxed);
        OpenCall(self)
    }
}

/// A call that has no response yet.
pub(super) struct OpenCall<'a>(&'a ResponsePacer);

impl OpenCall<'_> {
    /// Ends the call. Every second call of a burst yields, so that the connection first writes the
    /// other responses.
    pub(super) async fn end(self) {
        let answered = self.0.answered.fetch_add(1, Relaxed);
        let burst = answered + self.0.open.load(Relaxed);
        let is_split = burst >= MIN_BURST && self.0.proxy.busy_for.load(Relaxed) == 0;
        drop(self);

        if is_split && answered % 2 == 1 {
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
        self.0.proxy.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn begin(pacer: &ResponsePacer, calls: usize) -> Vec<OpenCall<'_>> {
        (0..calls).map(|_| pacer.begin()).collect()
    }

    /// Ends `calls` concurrent calls together, and returns how many of them respond at once.
    fn first_half(pacer: &ResponsePacer, calls: usize) -> usize {
        begin(pacer, calls).into_iter().filter_map(|call| call.end().now_or_never()).count()
    }

    #[tokio::test]
    async fn only_a_large_burst_is_split() {
        let pacer = ResponsePacer::default();
        assert_eq!(first_half(&pacer, 64), 32);
        assert_eq!(first_half(&pacer, 16), 16);
        assert_eq!(first_half(&pacer, 1), 1);
    }

    #[tokio::test]
    async fn no_burst_is_split_while_other_connections_keep_the_proxy_busy() {
        let pacer = ResponsePacer::default();
        let other = pacer.for_connection();
        let other_calls = begin(&other, 64);
        assert_eq!(first_half(&pacer, 64), 64);

        drop(other_calls);
        assert_eq!(first_half(&pacer, 64), 64);
        assert!((0..BUSY_REQUESTS / 64).any(|_| first_half(&pacer, 64) == 32));
    }
}
