//! Sends a burst of unary responses in two halves.
//!
//! One reply from Redis completes all calls of a connection together. If their responses also left
//! together, the client, the proxy and Redis would take turns. With two halves, the client works on
//! the first while the proxy works on the second.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The smallest number of calls whose responses are split. Smaller halves cost more system calls
/// than they gain.
const MIN_BURST: usize = 32;

/// Counters of one connection's calls.
#[derive(Default)]
pub(super) struct ResponsePacer {
    open: AtomicUsize,
    /// The number of responses since the latest request.
    answered: AtomicUsize,
}

impl ResponsePacer {
    /// Counts a call until the returned value is dropped.
    pub(super) fn begin(&self) -> OpenCall<'_> {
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
        drop(self);

        if burst >= MIN_BURST && answered % 2 == 1 {
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Ends `calls` concurrent calls together, and returns how many of them respond at once.
    fn first_half(pacer: &ResponsePacer, calls: usize) -> usize {
        let open: Vec<_> = (0..calls).map(|_| pacer.begin()).collect();
        open.into_iter().filter_map(|call| call.end().now_or_never()).count()
    }

    #[tokio::test]
    async fn only_a_large_burst_is_split() {
        let pacer = ResponsePacer::default();
        assert_eq!(first_half(&pacer, 64), 32);
        assert_eq!(first_half(&pacer, 16), 16);
        assert_eq!(first_half(&pacer, 1), 1);
    }

    #[tokio::test]
    async fn cancelled_calls_are_no_part_of_a_burst() {
        let pacer = ResponsePacer::default();
        drop(Vec::from_iter((0..64).map(|_| pacer.begin())));
        assert_eq!(first_half(&pacer, 16), 16);
    }
}
