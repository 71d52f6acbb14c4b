//! Converts incarnation IDs to the small numbers that votes carry.

use super::{MembershipRecordState, MembershipView};
use crate::membership_record::IncarnationId;
use crate::node_incarnation::KnownIncarnations;
use crate::quorum::NodeIndex;

impl MembershipView {
    /// Returns the incarnation IDs in the membership record of `node`, or `None` if it has no
    /// record.
    pub(super) fn recorded_view(&mut self, node: NodeIndex) -> Option<KnownIncarnations> {
        let MembershipRecordState::Record(record) = &self.nodes[node].record_state else {
            return None;
        };
        let ids: Vec<_> =
            self.cluster.nodes.iter().map(|name| record.incarnation_of(name)).collect();
        Some(KnownIncarnations::new(
            ids.into_iter().enumerate().map(|(index, id)| self.number(index, id)),
        ))
    }

    pub(super) fn view_of(&self, ids: &[IncarnationId]) -> KnownIncarnations {
        let number = |(index, id): (NodeIndex, &IncarnationId)| {
            self.numbers[index]
                .iter()
                .position(|known| known == id)
                .map_or(KnownIncarnations::NONE, |at| at as u32)
        };
        KnownIncarnations::new(ids.iter().enumerate().map(number))
    }

    /// Maps a node's incarnation ID to a small number that is cheap to compare. Assigns a new
    /// number on first use.
    fn number(&mut self, index: NodeIndex, id: Option<IncarnationId>) -> u32 {
        let Some(id) = id else { return KnownIncarnations::NONE };
        let known = &mut self.numbers[index];
        let at = known.iter().rposition(|known| *known == id).unwrap_or_else(|| {
            known.push(id);
            known.len() - 1
        });
        u32::try_from(at).unwrap_or(KnownIncarnations::NONE)
    }
}
