//! The `etcd` benchmark target, which uses unary gRPC calls to etcd's lock service. etcd queues the
//! waiters on the server.

use std::time::Duration;

use tokio::time::Instant;

use super::unary::connect_clients;
use crate::Error;
use crate::rpc_client::{H2Client, RpcClient};
use crate::servers::etcd::EtcdServer;
use crate::servers::etcd::api::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::targets::client::{LockClient, ObservedLease, OperationError};

/// The TTL of each client's etcd lease. It outlasts any benchmark, so leases need no renewal. Locks
/// are released explicitly.
const LEASE_TTL: Duration = Duration::from_secs(86_400);

const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";

/// A benchmark client for etcd's lock service, with its own etcd lease.
pub struct EtcdLockClient {
    caller: H2Client,
    lease: i64,
    expires_at: Instant,
}

/// Creates `count` clients, each with its own etcd lease. Their acquires wait indefinitely, because
/// etcd's lock API has no wait timeout.
pub async fn clients(etcd: &EtcdServer, count: usize) -> Result<Vec<EtcdLockClient>, Error> {
    let mut clients = Vec::new();
    for mut caller in connect_clients::<H2Client>(&etcd.address(), count).await? {
        let ends = Instant::now() + LEASE_TTL;
        clients.push(EtcdLockClient {
            lease: etcd.grant_lease(&mut caller, LEASE_TTL).await?,
            caller,
            expires_at: ends,
        });
    }
    Ok(clients)
}

impl LockClient for EtcdLockClient {
    /// The etcd key that represents the held lock.
    type Held = Vec<u8>;

    async fn acquire(&mut self, name: &str) -> Result<(Vec<u8>, ObservedLease), OperationError> {
        let response: Result<LockResponse, _> =
            self.caller.call(LOCK, LockRequest { name: name.into(), lease: self.lease }).await;
        let response = response.map_err(|status| OperationError::from_status("lock", &status))?;

        // Use the store revision as the fencing token, because it increases with every lock and
        // unlock.
        let revision = response.header.and_then(|header| u64::try_from(header.revision).ok());
        let revision = revision.ok_or_else(|| {
            OperationError::invalid_response("lock: the etcd response has no store revision")
        })?;
        Ok((response.key, ObservedLease { expires_at: self.expires_at, token: Some(revision) }))
    }

    async fn release(&mut self, key: Vec<u8>) -> Result<(), OperationError> {
        let response: Result<UnlockResponse, _> =
            self.caller.call(UNLOCK, UnlockRequest { key }).await;
        response.map(drop).map_err(|status| OperationError::from_status("unlock", &status))
    }
}
