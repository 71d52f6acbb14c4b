//! Records a failover history for the oracle: grants, validity, adoptions, losses and releases as
//! clients saw them, and key expiry on the nodes.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redlockd::client::{Lease, LockRequest, Released};
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::{self, AcquireRequest};
use tonic::transport::Channel;

use crate::faults::random::recorder::HistoryRecorder;
use crate::oracle::history::{HeldInterval, History, LeaseDenial, LeaseId};
use crate::oracle::{Assumptions, check_history};
use crate::support::*;

type RawClient = proto::lock_service_client::LockServiceClient<Channel>;

/// A client lease whose events are recorded in the history.
pub struct RecordedLease {
    pub lease: Lease,
    id: LeaseId,
    lock_id: Mutex<String>,
    recorder: HistoryRecorder,
}

impl RecordedLease {
    /// Acquires a lock and records the grant.
    pub async fn acquire(
        recorder: &HistoryRecorder,
        client: &str,
        request: LockRequest,
    ) -> Result<Self, redlockd::client::AcquireError> {
        let sent = Instant::now();
        let lease = request.acquire().await?;
        let now = recorder.now();

        let id = recorder.lease(crate::oracle::history::Lease {
            shared: false,
            name: lease.name().to_owned(),
            client: client.to_owned(),
            token: lease.token().map(redlockd::client::Token::get),
            not_before: recorder.at(sent),
            granted_by: now,
            held: Some(HeldInterval {
                from: now,
                until: recorder.at(lease.valid_until().into_std()),
            }),
        });
        let lock_id = Mutex::new(lease.lock_id().as_str().to_owned());
        Ok(Self { lease, id, lock_id, recorder: recorder.clone() })
    }

    /// Records the lease's current validity, and an adoption if its lock ID has changed.
    pub fn record_state(&self) {
        let lock_id = self.lease.lock_id().as_str().to_owned();
        if std::mem::replace(&mut *self.lock_id.lock().unwrap(), lock_id.clone()) != lock_id {
            self.recorder.count("adoptions");
            self.recorder.note(format_args!("lease {}: adopted", self.id));
        }

        let until = self.lease.valid_until().into_std();
        if self.lease.is_valid() {
            self.recorder.until(self.id, until, "seen");
        } else {
            self.recorder.count("looks at what was lost");
            self.recorder.until(self.id, until.min(Instant::now()), "lost");
        }
    }

    /// Records the client's validity together with the time until which a quorum of nodes stores
    /// the key.
    ///
    /// The key's owner is not checked. A different owner implies a second grant, which the oracle
    /// reports separately.
    pub fn record_node_expiry(&self, cluster: &Cluster) {
        let until = self.lease.valid_until().into_std();
        if !self.lease.is_valid() {
            return;
        }

        let expiry_on = |node: &Redis| {
            let left = node.pttl(self.lease.name()).map_or(0, |left| u64::try_from(left).unwrap());
            // An upper bound, because the reply took time to arrive.
            Instant::now() + Duration::from_millis(left + 1)
        };
        let mut expiries: Vec<Instant> = cluster.nodes.iter().map(expiry_on).collect();
        expiries.sort_unstable_by(|one, other| other.cmp(one));
        self.recorder.promise(self.id, until, expiries[cluster.nodes.len() / 2]);
    }

    /// Releases the lease and records that the client no longer relies on it.
    pub async fn release(self) -> Result<Released, redlockd::client::ReleaseError> {
        let id = self.id;
        let recorder = self.recorder.clone();
        let until = self.lease.valid_until().into_std();
        let was_valid = self.lease.is_valid();
        recorder.until(id, until.min(Instant::now()), "released");

        let released = self.lease.release().await;
        // If a proxy dies before responding, the retried release finds the key already deleted.
        if released == Ok(Released::NotHeld) && was_valid && recorder.now() < recorder.at(until) {
            recorder.count("releases that found nothing");
        }
        released
    }

    /// Releases the lease and records a denial unless it was still held. Use this only when no
    /// release response can get lost.
    pub async fn release_held(self) {
        let id = self.id;
        let recorder = self.recorder.clone();
        let released = self.release().await;
        if released != Ok(Released::Freed) {
            let at = recorder.now();
            let what = format!("release ({released:?})");
            recorder.state().history.denials.push(LeaseDenial { at, lease: id, what });
        }
    }
}

/// A second client that competes for the locks under test.
pub struct RivalClient {
    recorder: HistoryRecorder,
    raw: RawClient,
    grants: Vec<(LeaseId, proto::Granted)>,
}

impl RivalClient {
    pub async fn connect(recorder: &HistoryRecorder, proxy: &Proxy) -> Self {
        Self { recorder: recorder.clone(), raw: proxy.client().await, grants: Vec::new() }
    }

    /// Makes one attempt to acquire `name` and records the outcome.
    pub async fn try_acquire(&mut self, name: &str) {
        let sent = Instant::now();
        match acquire(&mut self.raw, AcquireRequest { owner: "rival".into(), ..request_for(name) })
            .await
        {
            Outcome::Contended(_) => self.recorder.loss("contended"),
            Outcome::Granted(granted) => {
                let now = self.recorder.now();
                let until =
                    sent + std_duration(granted.served_for) + std_duration(granted.validity);
                let id = self.recorder.lease(crate::oracle::history::Lease {
                    shared: false,
                    name: name.to_owned(),
                    client: "rival".to_owned(),
                    token: Some(token(&granted)),
                    not_before: self.recorder.at(sent),
                    granted_by: now,
                    held: Some(HeldInterval { from: now, until: self.recorder.at(until) }),
                });
                self.grants.push((id, granted));
            }
        }
    }

    /// Releases every lock that the rival has acquired and returns their number.
    pub async fn release_all(&mut self) -> usize {
        for (id, granted) in &self.grants {
            self.recorder.until(*id, Instant::now(), "released");
            release(&mut self.raw, &granted.lock_id).await;
        }
        std::mem::take(&mut self.grants).len()
    }
}

/// Runs the oracle on the history, prints a summary and panics on any violation. Requires that all
/// protocol assumptions held during the run.
pub fn assert_no_violations(recorder: &HistoryRecorder, what: &str) -> Arc<History> {
    let state = recorder.state();
    let history = Arc::new(state.history.clone());
    let violations = check_history(&history, Assumptions::Hold);

    let counts: Vec<String> =
        state.counts.iter().map(|(what, count)| format!("{count} {what}")).collect();
    println!(
        "{what}: {} leases, {} promises, {} tries of rivals in vain, {}; {} violations",
        history.leases.len(),
        history.promises.len(),
        history.losses.get("contended").copied().unwrap_or_default(),
        counts.join(", "),
        violations.len()
    );

    assert!(violations.is_empty(), "{what}: {violations:#?}");
    history
}
