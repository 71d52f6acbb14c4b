//! The context of a running acquire, which decides when its waits are interrupted.
//!
//! A request ends at once if its caller cancels or its deadline passes. A shutdown ends only its
//! pauses, so that an attempt in flight can still be granted.

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::grant::Grant;
use super::request::{AcquireError, AcquireRequest};
use crate::coordinator::Coordinator;

/// The channel for a request's result. The caller cancels the request by dropping the receiver.
pub(crate) type Answer = oneshot::Sender<Result<Grant, AcquireError>>;

/// One acquire request while it runs at one coordinator.
pub(super) struct Acquisition<'a> {
    pub(super) coordinator: &'a Arc<Coordinator>,
    pub(super) spec: &'a AcquireRequest,
    answer: &'a mut Answer,
}

impl<'a> Acquisition<'a> {
    pub(super) fn new(
        coordinator: &'a Arc<Coordinator>,
        spec: &'a AcquireRequest,
        answer: &'a mut Answer,
    ) -> Self {
        Self { coordinator, spec, answer }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.answer.is_closed()
    }

    /// Waits until the caller cancels.
    pub(super) fn cancelled(&mut self) -> impl Future<Output = ()> {
        self.answer.closed()
    }

    /// Runs `work`. Fails if the caller cancels or the deadline passes first.
    ///
    /// The caller pins `work`, because a future that is passed by value is stored twice.
    pub(super) async fn run<T>(
        &mut self,
        work: impl Future<Output = T> + Unpin,
    ) -> Result<T, AcquireError> {
        tokio::select! {
            biased;
            () = self.answer.closed() => Err(AcquireError::Cancelled),
            () = self.coordinator.deadline(self.spec.deadline) => Err(AcquireError::Deadline),
            output = work => Ok(output),
        }
    }

    /// Waits for `event` between two attempts. Fails like [`Self::run`], and at a shutdown.
    pub(super) async fn wait_for<T>(
        &mut self,
        event: impl Future<Output = T> + Unpin,
    ) -> Result<T, AcquireError> {
        let coordinator = self.coordinator;
        self.run(pin!(unless_draining(coordinator, event))).await?
    }

    /// Sleeps between two attempts. Fails like [`Self::wait_for`].
    pub(super) async fn pause(&mut self, until: Instant) -> Result<(), AcquireError> {
        let timer = self.coordinator.env.sleep_until(until);
        self.wait_for(timer).await
    }
}

/// Waits for `event`. Fails if the proxy shuts down or `coordinator` is replaced first.
pub(super) async fn unless_draining<T>(
    coordinator: &Coordinator,
    event: impl Future<Output = T> + Unpin,
) -> Result<T, AcquireError> {
    tokio::select! {
        biased;
        () = coordinator.waits_end() => Err(AcquireError::Draining),
        output = event => Ok(output),
    }
}
