//! Helpers for scenarios in which an operation reaches only some servers.

use std::time::Duration;

use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::lease::{LockName, Ttl};
use redlockd_redis::node::Operation;
use redlockd_redis::node::operation::Function;

use crate::scripted::ScenarioDriver;
use crate::world::client::{Client, Outcome};
use crate::world::net::OpFilter;
use crate::world::proxy::LockRequest;
use crate::world::redis_host::is_resync_write;

/// Selects the operations on locks and tombstones, but not membership traffic or resync reads.
pub fn is_lease_traffic(op: &Operation) -> bool {
    let is_resync = is_scan(op)
        || is_resync_write(op)
        || matches!(op.function(), Some(Function::ScanHolders | Function::ReadLocks));
    let is_write = !is_resync && !is_bookkeeping_query(op);
    is_write && (op.key().starts_with("lock:") || &**op.key() == "redlockd:ended")
}

/// Selects migration ballots, identity checks, replica flags, and reads of notes, tombstones and
/// the hold index.
pub fn is_bookkeeping_query(op: &Operation) -> bool {
    matches!(op, Operation::ReplicaFlag { .. })
        || matches!(
            op.function(),
            Some(
                Function::UpdateBallot
                    | Function::UpdateIdentity
                    | Function::ReadNotes
                    | Function::ReadTombstones
                    | Function::ReadHoldIndex
            )
        )
}

/// Selects scans of a prefix, and reads of several keys with one holder each.
pub fn is_scan(op: &Operation) -> bool {
    matches!(op, Operation::Scan { .. })
        || matches!(op.function(), Some(Function::ScanPrefix | Function::ReadKeys))
}

pub fn ttl(ms: u64) -> Ttl {
    Ttl::from_millis(ms, Ttl::LONGEST).unwrap()
}

pub fn name(text: &str) -> LockName {
    LockName::new(text).unwrap()
}

impl ScenarioDriver {
    /// Makes the proxy's matching requests to `sites` fail. `None` ends that.
    pub fn drop_requests(&self, proxy: usize, sites: &[usize], filter: Option<OpFilter>) {
        sites.iter().for_each(|site| self.world.shared.state().routes[proxy][*site].drops = filter);
    }

    /// Holds back the proxy's matching requests to `sites`, and all that follow them. `None` lets
    /// them continue.
    pub fn stall_requests(&self, proxy: usize, sites: &[usize], filter: Option<OpFilter>) {
        sites
            .iter()
            .for_each(|site| self.world.shared.state().routes[proxy][*site].stalls = filter);
    }

    /// Runs `work` while the proxy's lease traffic does not reach `sites`.
    pub async fn without<T>(
        &self,
        proxy: usize,
        sites: &[usize],
        work: impl Future<Output = T>,
    ) -> T {
        self.drop_requests(proxy, sites, Some(is_lease_traffic));
        let result = work.await;
        self.wait(20).await;
        self.drop_requests(proxy, sites, None);
        result
    }

    /// Restarts a node without its data, and waits until all nodes of every group vote again.
    pub async fn restart_and_rejoin(&self, site: usize) {
        self.restart_empty(site).await;
        for proxy in 0..self.world.size.proxies {
            self.wait_for_voters(proxy, self.world.size.nodes).await;
        }
    }

    /// Returns an exclusive request that does not wait.
    pub fn request(&self, who: &str, name: &str, ttl_ms: u64) -> LockRequest {
        Client::new(&self.world, who, 0).request(name, ttl_ms, Duration::ZERO)
    }

    /// Acquires a lock that the oracle then regards as held. Records a violation if that fails.
    pub async fn hold(&self, proxy: usize, request: &LockRequest) -> Option<LockId> {
        let client = std::sync::Arc::new(Client::new(&self.world, request.client.clone(), 0));
        let Outcome::Held(held) =
            client.acquire(proxy, request, Duration::from_secs(15), None).await
        else {
            self.require(&format!("a lock for {}", request.client), false);
            return None;
        };

        self.wait(20).await;
        Some(held.granted.id)
    }

    /// Records that the holders of all leases so far have stopped relying on them.
    pub fn stop_holding(&self) {
        let now = self.world.shared.now();
        let leases = &mut self.world.shared.state().history.leases;
        leases
            .iter_mut()
            .filter_map(|lease| lease.held.as_mut())
            .for_each(|held| held.until = held.until.min(now));
    }

    /// Releases the only lease, and records a violation unless that succeeds.
    pub async fn release(&self, proxy: usize, id: &LockId) {
        self.stop_holding();
        self.require(
            "the release",
            self.world.proxy(proxy).release(id, Duration::ZERO).await
                == Ok(ReleaseOutcome::Released),
        );
    }

    /// Records a violation if the lease passes `Check`, or can be renewed or adopted.
    pub async fn require_ended(&self, proxy: usize, id: &LockId) {
        self.require_not_renewed(proxy, id).await;

        let groups = self.world.proxy(proxy).router.clone();
        let mut adoption = groups.adoption(id.clone(), ttl(1_000), 100);
        self.require(
            "no adoption of an ended lease",
            !groups.adopt(&mut adoption, groups.now()).await.is_ok_and(|lease| lease.held),
        );
    }

    /// Requires that neither Check nor Renew finds the lease.
    pub async fn require_not_renewed(&self, proxy: usize, id: &LockId) {
        let proxy = self.world.proxy(proxy);
        self.require(
            "no Check of an ended lease",
            !proxy.check(id).await.is_ok_and(|lease| lease.held),
        );
        self.require(
            "no renewal of an ended lease",
            !proxy.renew(id, ttl(1_000)).await.is_ok_and(|lease| lease.held),
        );
    }
}
