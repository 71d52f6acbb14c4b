//! Keeps the first release's Redis pipelining type available for backward compatibility. Its
//! replacement is in `node::pipeline`.

use std::sync::Arc;

pub use redlockd_cluster::node::pipeline::CommandTransport as Wire;
use redlockd_cluster::node::pipeline::PipelinePlanner;
use redlockd_cluster::node::wire::scripts::Scripts;
use redlockd_cluster::node::{BatchReplies, BatchRoundTripLimit, ConnectionError, Op};

/// A deprecated wrapper that translates lock operations into Redis commands for one node
/// connection.
///
/// This type never receives a probe, so it does not detect a failover behind an open connection.
#[derive(Debug)]
#[deprecated = "use `node::plan::Planner` and call `on_probe`, which enables failover detection"]
pub struct Talk(PipelinePlanner);

impl Talk {
    /// Creates the state for a new connection.
    pub fn new(scripts: Arc<Scripts>) -> Self {
        let is_lock_node = true;
        Self(PipelinePlanner::new(scripts, is_lock_node))
    }

    /// Remembers the `run_id` of the connected Redis server and returns it. Later calls return the
    /// ID from the first call.
    pub fn meet(&self, run_id: Arc<str>) -> Arc<str> {
        self.0.bind_run_id(run_id)
    }

    /// Sends a batch of lock operations to the node. `Err` means that the outcome of every
    /// operation is unknown.
    pub async fn call(
        &self,
        wire: &impl Wire,
        batch: &[&Op],
        course: BatchRoundTripLimit,
    ) -> Result<BatchReplies, ConnectionError> {
        self.0.call(wire, batch, course).await
    }
}
