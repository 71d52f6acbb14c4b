//! What is locked around a path (kinds.md, section 4).

use futures::future::{join, try_join_all};

use crate::engine::bundle::{is_path, names_above};
use crate::engine::lease::{LockName, Mode};

use super::holder::Held;
use super::{Coordinator, NoQuorum};

/// Nothing, for a name that is no path.
#[derive(Clone, Debug, Default)]
pub struct Around {
    /// Leases on names below it.
    pub below: u32,
    /// Who has a name above it with everything below that, so that nobody else gets this one.
    pub above: Option<(LockName, Held)>,
}

impl Coordinator {
    /// What is held around a name. Costs nothing for one that is no path.
    pub async fn around(&self, name: &LockName) -> Result<Around, NoQuorum> {
        if !is_path(name) {
            return Ok(Around::default());
        }
        let (tree, above) = (name.tree(), names_above(name));
        let trees: Vec<LockName> = above.iter().map(LockName::tree).collect();
        let (below, holders) = join(self.holder(&tree), try_join_all(trees.iter().map(|tree| self.holder(tree)))).await;
        // Who has the tree alone has the name too.
        let below = below?.map_or(0, |(held, _)| held.sharers);
        let owned = above.into_iter().zip(holders?).filter_map(|(name, held)| Some((name, held?.0)));
        Ok(Around { below, above: owned.into_iter().find(|(_, held)| held.mode == Mode::Alone) })
    }
}
