//! The released methods that take an [`AcquireSpec`] or return an [`AcquireFailure`]. They convert
//! both, and call the method for [`AcquireRequest`].

use std::sync::Arc;

use futures::future::join;
use redlock_types::Token;
use redlockd_engine::lease::{LockName, Ttl};
use redlockd_engine::voting::reply::NodeErrorKind;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::coordinator::acquire::grant::Grant;
use crate::coordinator::acquire::request::{
    AcquireError, AcquireFailure, AcquireOptions, AcquireRequest, AcquireSpec, requested_names,
};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, acquire};
use crate::groups::NodeGroupRouter;

impl AcquireSpec {
    /// Returns the lock names that the caller requested.
    pub fn names(&self) -> impl Iterator<Item = &LockName> {
        requested_names(&self.name, self.bundle.as_deref(), self.mode)
    }
}

impl Coordinator {
    /// Acquires a lock. Dropping the future cancels the attempt and cleans up on the nodes.
    pub async fn acquire(self: &Arc<Self>, spec: AcquireSpec) -> Result<Grant, AcquireFailure> {
        Ok(self.acquire_lock(spec.into()).await?)
    }

    /// Acquires a lock and sends the result to `answer`.
    ///
    /// Unlike [`Self::acquire`], this future must be polled to completion. To cancel the attempt,
    /// drop the receiver of `answer`.
    pub async fn acquire_with_reply(
        self: Arc<Self>,
        spec: AcquireSpec,
        answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
    ) {
        let (sender, outcome) = oneshot::channel();
        join(relay(outcome, answer), acquire::run(self, spec.into(), sender)).await;
    }

    /// Copies a new lease into this node group while its lock is migrating here.
    ///
    /// Returns a fencing token above all tokens that this group granted earlier. The copy replaces
    /// the lease's previous value, `before`. A failed write is not cleaned up.
    pub async fn store_migrating_lease(
        self: &Arc<Self>,
        id: &LockId,
        before: &LockId,
        ttl: Ttl,
        received: Instant,
    ) -> Result<Result<Token, NodeErrorKind>, AcquireFailure> {
        let token_required = false;
        Ok(self.copy_migrating_lease(id, before, ttl, received, token_required).await?)
    }
}

impl NodeGroupRouter {
    /// Acquires a lock in the group that serves it. See [`Coordinator::acquire`].
    pub async fn acquire(&self, spec: AcquireSpec) -> Result<Grant, AcquireFailure> {
        self.acquire_with_options(spec, AcquireOptions::default()).await
    }

    /// Acquires a lock like [`Self::acquire`], with additional options.
    pub async fn acquire_with_options(
        &self,
        spec: AcquireSpec,
        options: AcquireOptions,
    ) -> Result<Grant, AcquireFailure> {
        Ok(self.acquire_lock(AcquireRequest { options, ..spec.into() }).await?)
    }

    /// Acquires a lock and sends the result to `answer`. The future must be polled to completion.
    /// To cancel the attempt, drop the receiver of `answer`.
    pub async fn acquire_with_reply(
        &self,
        spec: AcquireSpec,
        answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
    ) {
        self.acquire_and_send(spec, AcquireOptions::default(), answer).await;
    }

    /// Acquires a lock like [`Self::acquire_with_reply`], with additional options.
    pub async fn acquire_and_send(
        &self,
        spec: AcquireSpec,
        options: AcquireOptions,
        answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
    ) {
        let request = AcquireRequest { options, ..spec.into() };
        let (sender, outcome) = oneshot::channel();
        join(relay(outcome, answer), self.acquire_lock_with_reply(request, sender)).await;
    }
}

/// Passes `outcome` on to `answer`. If the caller leaves, drops `outcome` to cancel the acquire.
///
/// Poll this before the acquire, so that a cancelled request makes no further attempt.
async fn relay(
    outcome: oneshot::Receiver<Result<Grant, AcquireError>>,
    mut answer: oneshot::Sender<Result<Grant, AcquireFailure>>,
) {
    let outcome = tokio::select! {
        biased;
        () = answer.closed() => return,
        outcome = outcome => outcome,
    };

    if let Ok(outcome) = outcome {
        // If the caller is gone, `send` returns the grant, and dropping it releases the lock.
        drop(answer.send(outcome.map_err(AcquireFailure::from)));
    }
}
