//! A lease as its holder sees it: how long it is good for, and what becomes of it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::Token;
use crate::clock;

use super::command::Command;
use super::outcome::{LockId, Lost, ReleaseError, Released};
use super::state::LeaseState;
use super::{Commands, Holds};

/// Between tries while a lease moves from proxy to proxy.
const AGAIN: Duration = Duration::from_millis(50);

/// The one claim to a lease that all its guards share: gives it back when the last of them is gone.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) id: u64,
    pub(super) state: Arc<LeaseState>,
    pub(super) commands: Commands,
    pub(super) holds: Holds,
    /// Under what those find it who ask for the same.
    pub(super) asked_for: String,
}

impl Hold {
    fn give_back(&self, at_once: bool, answer: Option<oneshot::Sender<Result<Released, ReleaseError>>>) {
        self.holds.forget(&self.asked_for, self.id);
        // No task takes commands when the client has ended: the TTL ends the lease.
        let _ = self.commands.send(Command::GiveBack { id: self.id, at_once, answer });
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.give_back(false, None);
    }
}

/// A lock that this program holds.
///
/// It is renewed in the background, and released when it is dropped, by a task of the [`super::Client`]. Where the end of the
/// release matters, [`Lease::release`] waits for it. A lease can be lost at any time: run the protected work beside
/// [`Lease::lost`], or in [`super::Client::with_lock`], and give [`Lease::token`] to the protected resource.
#[derive(Debug)]
#[must_use = "the lock is released when its lease is dropped"]
pub struct Lease {
    hold: Arc<Hold>,
}

impl Lease {
    pub(super) fn new(hold: Arc<Hold>) -> Self {
        Self { hold }
    }

    /// Another guard of the same lease.
    pub(super) fn another(&self) -> Self {
        Self::new(self.hold.clone())
    }

    fn state(&self) -> &Arc<LeaseState> {
        &self.hold.state
    }

    /// What is locked: the first name, if there are several.
    pub fn name(&self) -> &str {
        self.state().name()
    }

    /// The fencing token. It stays the same for as long as the lease lasts, whichever proxies renew it. `None` only if the
    /// request said [`super::LockRequest::best_effort_token`].
    pub fn token(&self) -> Option<Token> {
        self.state().token()
    }

    /// Which slot it is, from 0 ([`super::LockRequest::slots`]).
    pub fn slot(&self) -> u32 {
        self.state().slot()
    }

    /// The present lock id: a new one whenever another proxy takes over.
    pub fn lock_id(&self) -> LockId {
        self.state().lock_id()
    }

    /// When the lease ends by [`Instant::now`], unless it is renewed. No other caller has the lock before that.
    ///
    /// `Instant::now` stands still while the machine is suspended, and the lease does not: after a suspension ask again. [`Lease::valid_for`],
    /// [`Lease::is_valid`] and [`Lease::lost`] count it.
    pub fn valid_until(&self) -> Instant {
        clock::for_others(self.state().valid_until())
    }

    /// How long the lease lasts, unless it is renewed.
    pub fn valid_for(&self) -> Duration {
        self.state().valid_until().saturating_duration_since(clock::now())
    }

    /// Whether the lock is held and [`Lease::lost`] has not come true. Once `false`, always `false`.
    pub fn is_valid(&self) -> bool {
        !self.state().is_lost(clock::now())
    }

    /// Comes true when the lease is lost, [`super::LockRequest::notice`] before its validity ends if this client's clock is
    /// what says so, and before it ends wherever a proxy could tell. Stop the protected work then, before
    /// [`Lease::valid_until`].
    ///
    /// Needs the runtime's timer, and not the client's background task. Does not borrow the lease.
    pub fn lost(&self) -> impl Future<Output = Lost> + Send + use<> {
        self.state().clone().when(|state| state.lost.clone())
    }

    /// Comes true while less than half of the validity is left and the lease could not be renewed so far, and when it is lost;
    /// says why. It may be renewed yet, unless it is lost.
    pub fn at_risk(&self) -> impl Future<Output = String> + Send + use<> {
        self.state().clone().when(|state| state.lost.as_ref().map(|lost| lost.detail.clone()).or(state.risk.clone()))
    }

    /// Lets others share the lock from now on, for good: same lease, same token, and nobody gets the lock alone in between. Stop writing before. Ends when
    /// it is done, or when the lease is lost.
    ///
    /// Proxies of version 0.1 can not do that: then it does not end before the lease.
    pub async fn let_others_in(&self) -> Result<(), Lost> {
        loop {
            let (answer, answered) = oneshot::channel();
            let asked = self.hold.commands.send(Command::LetOthersIn { id: self.hold.id, answer });
            let is_done = async { asked.is_ok() && answered.await.is_ok_and(|answer| answer.is_ok()) };
            tokio::select! {
                biased;
                lost = self.lost() => return Err(lost),
                is_done = is_done => if is_done {
                    return Ok(());
                },
            }
            clock::sleep_until(clock::now() + AGAIN).await;
        }
    }

    /// Gives the lock back and waits until a quorum of the nodes has deleted it, for 10 s at most
    /// ([`super::ClientBuilder::patience`]), and not much longer than until the lease ends anyhow. The release goes on if this future is dropped.
    pub async fn release(self) -> Result<Released, ReleaseError> {
        self.give_back(false).await
    }

    /// The same, and others get the lock also where [`super::LockRequest::at_most_every`] would keep them out still: for work that has failed.
    pub async fn release_at_once(self) -> Result<Released, ReleaseError> {
        self.give_back(true).await
    }

    async fn give_back(self, at_once: bool) -> Result<Released, ReleaseError> {
        let Some(hold) = Arc::into_inner(self.hold) else { return Ok(Released::Shared) };
        let (answer, answered) = oneshot::channel();
        hold.give_back(at_once, Some(answer));
        drop(hold);
        answered.await.unwrap_or_else(|_| Err(ReleaseError("the client has ended".to_owned())))
    }
}
