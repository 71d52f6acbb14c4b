//! Tracks each node's incarnation IDs, and converts them to the small numbers that votes carry.

use std::sync::Arc;

use crate::nodes::membership_record::{IncarnationId, MembershipRecord};
use crate::quorum::NodeIndex;
use crate::quorum::node_incarnation::KnownIncarnations;

/// The incarnation IDs that this proxy knows, by node index.
#[derive(Debug)]
pub(super) struct Incarnations {
    /// The latest known incarnation ID of each node. A node gets a new ID whenever it might have
    /// lost data.
    latest: Vec<IncarnationId>,
    /// Every ID that a voter has listed. An ID's index represents it in [`KnownIncarnations`].
    numbered: Vec<Vec<IncarnationId>>,
}

impl Incarnations {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            latest: vec![IncarnationId::NONE; nodes],
            numbered: vec![vec![IncarnationId::NONE]; nodes],
        }
    }

    pub(super) fn latest(&self, node: NodeIndex) -> IncarnationId {
        self.latest[node]
    }

    pub(super) fn all_latest(&self) -> &[IncarnationId] {
        &self.latest
    }

    /// Raises the node's latest ID to `id`. Returns whether it was lower.
    pub(super) fn raise(&mut self, node: NodeIndex, id: IncarnationId) -> bool {
        let is_later = id > self.latest[node];
        if is_later {
            self.latest[node] = id;
        }
        is_later
    }

    /// Replaces the node's latest ID, even with a lower one.
    pub(super) fn reset_to(&mut self, node: NodeIndex, id: IncarnationId) {
        self.latest[node] = id;
    }

    /// Returns whether a voter has listed an incarnation of the node that precedes `id`.
    pub(super) fn has_earlier(&self, node: NodeIndex, id: IncarnationId) -> bool {
        self.numbered[node].iter().any(|known| IncarnationId::NONE < *known && *known < id)
    }

    /// Returns the numbers of the latest IDs, without assigning new ones.
    pub(super) fn latest_numbers(&self) -> KnownIncarnations {
        KnownIncarnations::new(self.latest.iter().zip(&self.numbered).map(|(id, numbered)| {
            let position = numbered.iter().position(|known| known == id);
            position.map_or(KnownIncarnations::NONE, |at| at as u32)
        }))
    }

    /// Returns the numbers of the IDs that `record` has for the configured nodes `names`.
    pub(super) fn number_record(
        &mut self,
        record: &MembershipRecord,
        names: &[Arc<str>],
    ) -> KnownIncarnations {
        let ids = names.iter().map(|name| record.incarnation_of(name));
        KnownIncarnations::new(ids.enumerate().map(|(node, id)| self.number(node, id)))
    }

    /// Maps a node's incarnation ID to a small number that is cheap to compare. Assigns a new
    /// number on first use.
    fn number(&mut self, index: NodeIndex, id: Option<IncarnationId>) -> u32 {
        let Some(id) = id else { return KnownIncarnations::NONE };
        let known = &mut self.numbered[index];
        let at = known.iter().rposition(|known| *known == id).unwrap_or_else(|| {
            known.push(id);
            known.len() - 1
        });
        u32::try_from(at).unwrap_or(KnownIncarnations::NONE)
    }
}
