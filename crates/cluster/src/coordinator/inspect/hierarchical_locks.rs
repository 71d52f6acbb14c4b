//! Finds the locks held on the ancestors and descendants of a hierarchical lock name such as
//! `//a/b` (`docs/design/protocol/lock-types.md`, "Keys of paths and subtrees").

use futures::future::{join, try_join_all};
use redlockd_engine::keyspace::multi_key::{ancestor_names, is_path};
use redlockd_engine::lease::{HoldMode, LockName};

use super::holder_queries::HolderInfo;
use crate::coordinator::{Coordinator, NoQuorum};

/// The locks held on the ancestors and descendants of a hierarchical lock name such as `//a/b`.
/// Empty for any other name.
#[derive(Clone, Debug, Default)]
pub struct RelatedPathLocks {
    /// The number of leases on descendants of the hierarchical lock name.
    pub below: u32,
    /// Whether the name is locked together with all its descendants.
    pub is_subtree: bool,
    /// The ancestor name that is locked together with all its descendants, and the holder of that
    /// lock.
    pub above: Option<(LockName, HolderInfo)>,
}

impl Coordinator {
    /// Returns the locks held on the ancestors and descendants of a hierarchical lock name such as
    /// `//a/b`. Sends no request for any other name.
    pub async fn related_path_locks(&self, name: &LockName) -> Result<RelatedPathLocks, NoQuorum> {
        if !is_path(name) {
            return Ok(RelatedPathLocks::default());
        }

        let tree = name.tree();
        let above = ancestor_names(name);
        let trees: Vec<LockName> = above.iter().map(LockName::tree).collect();
        let (below, holders) =
            join(self.holder(&tree), try_join_all(trees.iter().map(|tree| self.holder(tree))))
                .await;

        // An exclusive holder of the subtree key holds the name itself, so it is not counted as
        // below.
        let below = below?;
        let is_subtree = below.as_ref().is_some_and(|held| held.mode == HoldMode::Exclusive);
        let below = below.map_or(0, |held| held.shared_holders);
        let above = above
            .into_iter()
            .zip(holders?)
            .filter_map(|(name, held)| Some((name, held?)))
            .find(|(_, held)| held.mode == HoldMode::Exclusive);
        Ok(RelatedPathLocks { below, is_subtree, above })
    }
}
