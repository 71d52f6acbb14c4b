//! Reads the leases that are about to end, so that the history reports only confirmed expiries.

use std::sync::Arc;

use futures::FutureExt;
use redlockd_engine::lease::identity::lease_id;

use crate::coordinator::Coordinator;
use crate::coordinator::lease_cache::EndingLease;

/// The maximum number of reads per maintenance run. The end of other leases stays unknown.
const MAX_READS: usize = 256;

impl Coordinator {
    /// Starts a read of each cached lease that is about to end. Called periodically.
    pub(in crate::coordinator) fn read_ending_leases(self: &Arc<Self>) {
        for lease in self.lease_cache.ending(self.env.now(), MAX_READS) {
            let coordinator = self.clone();
            self.tasks.spawn(async move { coordinator.read_ending_lease(lease).await }.boxed());
        }
    }

    async fn read_ending_lease(&self, lease: EndingLease) {
        let Ok(holder) = self.holder(&lease.name).await else { return };
        let id = lease_id(lease.value.as_str().as_bytes());
        let stored = holder.filter(|holder| holder.lease == id && !holder.released);

        // A late read would miss a lease that has expired, too.
        if stored.is_some() || self.env.now() < lease.ends {
            let evidence = lease.term.judge(stored.map(|it| it.left), self.settings.drift);
            self.lease_cache.set_expiry_evidence(&lease, evidence);
        }
    }
}
