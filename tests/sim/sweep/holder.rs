//! A lease as its client sees it. Every reported validity is recorded for the oracle.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use redlockd_cluster::coordinator::lock_id::LockId;

use crate::oracle::history::{HeldInterval, LeaseId, RunTime};
use crate::world::SharedWorld;
use crate::world::proxy::{CancelSignal, LockRequest, Proxy};

pub struct Holder {
    shared: Arc<SharedWorld>,
    lease: LeaseId,
    pub id: LockId,
    /// Whether the client has sent a release, with or without a minimum hold.
    pub sent_release: bool,
    /// Whether a release or revocation was acknowledged, so that the lease must stay ended.
    pub has_ended: bool,
    /// The lock ID that a failed adoption may have stored.
    pub unconfirmed: Option<LockId>,
}

impl Holder {
    /// Acquires a lease. Returns `None` if the request fails.
    pub async fn acquire(proxy: Arc<Proxy>, want: LockRequest) -> Option<Self> {
        let shared = proxy.shared.clone();
        let sent = proxy.shared.now();
        let mut until = sent;
        let cancel = CancelSignal::default();

        let outcome = proxy.acquire(&want, &cancel, |served_for, validity| {
            until += served_for + validity.as_duration();
            until
        });
        let granted = outcome
            .await?
            .inspect_err(|why| shared.note(format_args!("sweep: {}: {why}", want.client)))
            .ok()?;

        // The sweep causes no quarantine, so a hold excludes rivals like a lease.
        let until = until.max(sent + want.hold_for.unwrap_or_default());
        shared.state().history.leases[granted.lease].held =
            Some(HeldInterval { from: shared.now(), until });

        Some(Self {
            shared,
            lease: granted.lease,
            id: granted.id,
            sent_release: false,
            has_ended: false,
            unconfirmed: None,
        })
    }

    /// Returns the time until which no conflicting lease may be granted.
    pub fn valid_until(&self) -> RunTime {
        self.shared.state().history.leases[self.lease].held.unwrap().until
    }

    pub fn is_valid(&self) -> bool {
        self.shared.now() < self.valid_until()
    }

    fn set_valid_until(&self, until: RunTime) {
        self.shared.state().history.leases[self.lease].held.as_mut().unwrap().until = until;
    }

    /// Awaits a response and relies on the validity in it, even if it reports the lease as lost.
    /// Returns whether the lease is held, or `None` for `UNAVAILABLE`.
    pub async fn rely_on<E>(
        &self,
        request: impl Future<Output = Result<LeaseStatus, E>>,
    ) -> Option<bool> {
        let sent = self.shared.now();
        let response = request.await.ok();
        self.shared.note(format_args!("sweep: the holder receives {response:?}"));
        let LeaseStatus { held, validity, served_for, .. } = response?;
        if let Some(validity) = validity.filter(|_| self.is_valid() && !self.sent_release) {
            self.set_valid_until(
                self.valid_until().max(sent + served_for + validity.as_duration()),
            );
        }
        Some(held)
    }

    /// Stops relying on the lease, which an operator is about to delete.
    pub fn stop_relying(&mut self) {
        self.set_valid_until(self.shared.now());
    }

    /// Releases the lease. Rivals must stay out for `minimum_hold`, whether or not that succeeds.
    pub async fn release(&mut self, proxy: &Proxy, minimum_hold: Duration) {
        self.set_valid_until(self.valid_until().min(self.shared.now() + minimum_hold));
        self.sent_release = true;
        self.has_ended =
            proxy.release(&self.id, minimum_hold).await == Ok(ReleaseOutcome::Released);
    }
}
