//! The servers that all cases share, and the calls that a rival or an operator makes to them.

use std::sync::Arc;
use std::time::Duration;

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{AcquireRequest, ReleaseRequest, RevokeRequest, revoke_response};
use tonic::transport::Channel;

use super::{Checked, ensure};
use crate::fixture::{proxy_behind_gates, setup_request};
use crate::support::fault_gate::FaultGate;
use crate::support::*;

pub struct SharedServers {
    pub first: Proxy,
    pub second: Proxy,
    /// A proxy that has lost its quorum.
    pub isolated: Proxy,
    to_first: Channel,
    /// The proxy of rivals and operators. A job's own proxy would report a revocation at once.
    to_third: Channel,
    _third: Proxy,
    _gates: Arc<Vec<FaultGate>>,
    _cluster: Cluster,
}

impl SharedServers {
    pub async fn start() -> Self {
        let Deployment { cluster, proxy: first } =
            Deployment::nodes(3).patient().named_nodes().start().await;
        let builder = cluster.proxy();
        let (second, third, (isolated, gates)) =
            tokio::join!(builder.start(), builder.start(), proxy_behind_gates(&cluster));
        gates.iter().for_each(FaultGate::refuse);

        let to_first = first.channel().await;
        let to_third = third.channel().await;
        Self {
            first,
            second,
            isolated,
            to_first,
            to_third,
            _third: third,
            _gates: gates,
            _cluster: cluster,
        }
    }

    /// Requests a lock as a rival.
    pub async fn acquire(&self, name: &str, wait: Duration) -> Checked<Outcome> {
        let request = AcquireRequest { wait: wait.try_into().ok(), ..setup_request(name) };
        let response = LockServiceClient::new(self.to_third.clone()).acquire(request).await?;
        Ok(response.into_inner().outcome.unwrap())
    }

    /// Acquires a lock as a rival, and returns its lock ID. Fails if it stays held for `wait`.
    pub async fn take(&self, name: &str, wait: Duration) -> Checked<String> {
        match self.acquire(name, wait).await? {
            Outcome::Granted(grant) => Ok(grant.lock_id),
            Outcome::Contended(by) => {
                let left = std_duration(by.hold_left.or(by.retry_after));
                Err(format!("after {wait:?}, a rival is blocked for another {left:.0?}").into())
            }
        }
    }

    pub async fn release(&self, lock_id: String) -> Checked {
        let request = ReleaseRequest { lock_id, keep_for: None };
        LockServiceClient::new(self.to_third.clone()).release(request).await?;
        Ok(())
    }

    /// Revokes the lease on `name`. With `now`, also deletes it.
    pub async fn revoke(&self, name: &str, now: bool) -> Checked {
        let name = name.to_owned();
        let reason = "test".to_owned();
        let request = RevokeRequest { name, reason, now, ..Default::default() };
        let response = OperatorServiceClient::new(self.to_third.clone()).revoke(request).await?;

        let is_free = matches!(response.get_ref().outcome, Some(revoke_response::Outcome::Free(_)));
        ensure(!is_free, "the lock was free before its revocation")
    }

    /// Returns whether a client waits for the held lock `name` at the first proxy.
    pub async fn has_waiter(&self, name: &str) -> bool {
        let response =
            LockServiceClient::new(self.to_first.clone()).acquire(request_for(name)).await;
        let outcome = response.ok().and_then(|response| response.into_inner().outcome);
        matches!(outcome, Some(Outcome::Contended(by)) if by.place_in_line > 0)
    }
}
