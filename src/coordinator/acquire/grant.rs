//! What a caller gets who got a lock: until the answer has reached it, the lease can be given up without a word.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::coordinator::history::Witness;
use crate::coordinator::lock_id::LockId;
use crate::engine::fencing::Token;
use crate::engine::reply::WhyKind;
use crate::engine::validity::Validity;

use super::spec::AcquireFailure;

/// A lease that has been granted, until its answer has been delivered. Dropped before that, it is released.
pub struct Grant {
    locks: Arc<dyn Locks>,
    /// The token, or why there is none.
    pub token: Result<Token, WhyKind>,
    delivered: AtomicBool,
    witness: Option<Box<dyn Witness>>,
}

/// One lock, or several.
pub(crate) trait Locks: Send + Sync {
    /// See [`Grant::answer`].
    fn answer(&self) -> Option<(Validity, Duration)>;

    /// See [`Grant::lock_id`].
    fn lock_id(&self, token: Option<Token>) -> LockId;

    /// See [`Grant::started`].
    fn started(&self) -> Instant;

    /// See [`Grant::held`].
    fn held(&self) -> AcquireFailure;

    /// From now on the lease is the client's. Without a witness it is a part of another one, and nothing is told.
    fn delivered(&self, token: Option<Token>, witness: Option<&dyn Witness>);

    /// The caller is gone: it is given up, and the next in line tries.
    fn abandon(&self);
}

impl Grant {
    /// Of what has a quorum, and enough time left.
    pub(crate) fn new(locks: Arc<dyn Locks>, token: Result<Token, WhyKind>) -> Self {
        Self { locks, token, delivered: false.into(), witness: None }
    }

    /// The same for a caller: when it has been delivered, that is told, and `witness` too.
    pub fn witnessed_by(mut self, witness: impl Witness + 'static) -> Self {
        self.witness = Some(Box::new(witness));
        self
    }

    /// What is left of the lease now, and the time since the receipt of the request; `None` if it is too little.
    pub fn answer(&self) -> Option<(Validity, Duration)> {
        self.locks.answer()
    }

    /// The lease as its holder shall know it.
    pub fn lock_id(&self) -> LockId {
        self.locks.lock_id(self.token.as_ref().ok().copied())
    }

    /// When the operations began that it stands by.
    pub(crate) fn started(&self) -> Instant {
        self.locks.started()
    }

    /// What others are told meanwhile.
    pub(crate) fn held(&self) -> AcquireFailure {
        self.locks.held()
    }

    /// It is a part of a lease that its client has already: nothing takes it back.
    pub(crate) fn stands(self) {
        self.delivered.store(true, Ordering::Relaxed);
    }

    /// The answer has been written: from now on the lease is the client's.
    pub fn delivered(self) {
        self.told(self.token.as_ref().ok().copied(), self.witness.as_deref());
    }

    /// The same of one that is a part of another, with its token.
    pub(crate) fn told(&self, token: Option<Token>, witness: Option<&dyn Witness>) {
        self.delivered.store(true, Ordering::Relaxed);
        self.locks.delivered(token, witness);
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if !self.delivered.load(Ordering::Relaxed) {
            self.locks.abandon();
        }
    }
}
