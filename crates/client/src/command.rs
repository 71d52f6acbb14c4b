//! What the rest of the client asks of its task.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::outcome::{AcquireError, ReleaseError, Released};
use super::state::LeaseState;

/// What the rest of the client asks of its driver.
#[derive(Debug)]
pub(super) enum Command {
    Acquire {
        id: u64,
        /// Behind a pointer: most commands are small.
        wish: Box<Wish>,
        request_id: [u8; 16],
        asker: Asker,
        place: OwnedSemaphorePermit,
    },
    /// `at_once`: also where others are to be kept out still.
    GiveBack {
        id: u64,
        at_once: bool,
        answer: Option<oneshot::Sender<Result<Released, ReleaseError>>>,
    },
    /// Others may share the lock from now on. The answer is an error if it has to be asked for again.
    LetOthersIn {
        id: u64,
        answer: oneshot::Sender<Result<(), ()>>,
    },
    Close {
        done: oneshot::Sender<()>,
    },
}

/// What a caller wants, with its times on the clock.
#[derive(Clone, Debug)]
pub(super) struct Wish {
    pub(super) name: String,
    /// Together with it, all or none.
    pub(super) more_names: Vec<String>,
    /// With all that is below.
    pub(super) is_subtree: bool,
    pub(super) ttl: Duration,
    /// That of the first grant, from the request to the first renewal: longer where others are to be kept out.
    pub(super) first_ttl: Duration,
    /// `None`: never.
    pub(super) wait_ends: Option<Instant>,
    pub(super) max_hold: Option<Duration>,
    pub(super) best_effort_token: bool,
    pub(super) owner: String,
    pub(super) notice: Duration,
    /// So long after the request was sent no other caller gets the lock.
    pub(super) keep: Option<Duration>,
    /// Any of so many slots will do.
    pub(super) slots: u32,
    /// With others who do the same.
    pub(super) is_shared: bool,
    /// For everyone who asks who has it.
    pub(super) reason: String,
    /// Its holder is to lose it.
    pub(super) takes_over: bool,
    /// Lock ids of what its caller has meanwhile, which would rather be refused than wait in a circle.
    pub(super) while_holding: Vec<String>,
}

/// What a caller is told who wants a lock.
pub(super) type Answer = Result<Arc<LeaseState>, AcquireError>;

/// A waiter, and the places that it takes meanwhile.
#[derive(Debug)]
pub(super) struct Asker {
    pub(super) answer: oneshot::Sender<Answer>,
    pub(super) _call: OwnedSemaphorePermit,
}
