//! Detects two nodes that reach the same Redis server, which would vote twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use redlockd_engine::mutant;
use redlockd_engine::quorum::NodeIndex;

struct Server {
    address: Arc<str>,
    run_id: Arc<str>,
}

/// The last server of each node. An entry remains while its node is unreachable.
#[derive(Default)]
pub(super) struct DistinctServers {
    by_node: BTreeMap<NodeIndex, Server>,
}

impl DistinctServers {
    /// Records the server of `node`, or returns the address of another node with the same `run_id`.
    pub(super) fn register(
        &mut self,
        node: NodeIndex,
        address: &Arc<str>,
        run_id: &Arc<str>,
    ) -> Option<Arc<str>> {
        self.forget(node);
        if mutant!("each-slot-votes") {
            return None;
        }
        if let Some(duplicate) = self.by_node.values().find(|server| server.run_id == *run_id) {
            return Some(duplicate.address.clone());
        }

        self.by_node.insert(node, Server { address: address.clone(), run_id: run_id.clone() });
        None
    }

    /// Lets another node register the last server of `node`.
    pub(super) fn forget(&mut self, node: NodeIndex) {
        self.by_node.remove(&node);
    }

    /// Forgets the last server of `node`, unless that server has `run_id`.
    pub(super) fn forget_if_changed(&mut self, node: NodeIndex, run_id: &str) {
        if self.by_node.get(&node).is_some_and(|server| *server.run_id != *run_id) {
            self.forget(node);
        }
    }
}
