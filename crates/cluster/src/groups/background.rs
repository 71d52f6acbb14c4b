//! Runs the periodic jobs that concern all node groups of a proxy.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join4};
use redlockd_engine::operations::long_hold::MAX_INDEX_SIZE;

use super::NodeGroupRouter;

/// The interval between maintenance runs of a coordinator.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the background tasks include the repair of long holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldRepair {
    /// The repair always runs.
    Automatic,
    /// A simulation starts and stops [`NodeGroupRouter::run_hold_repairs`] itself.
    Manual,
}

impl NodeGroupRouter {
    /// Advances prefix migrations, repairs long holds, deletes the metadata of released leases and
    /// runs each coordinator's maintenance. Never returns.
    pub fn run_background_tasks(self: Arc<Self>, repair: HoldRepair) -> BoxFuture<'static, ()> {
        // Boxing makes this crate compile the loops, which shortens the build of the last crate.
        Box::pin(async move {
            let repairs = async {
                if repair == HoldRepair::Automatic {
                    self.run_hold_repairs(MAX_INDEX_SIZE).await;
                }
            };
            join4(
                self.run_migrations(),
                repairs,
                self.run_metadata_cleanup(),
                self.run_maintenance(),
            )
            .await;
        })
    }

    async fn run_maintenance(&self) {
        loop {
            for coordinator in self.coordinators() {
                coordinator.run_maintenance();
            }
            self.metrics().lease_ages().update(self.now(), self.env().wall_clock());
            self.env().sleep_until(self.now() + MAINTENANCE_INTERVAL).await;
        }
    }
}
