//! Reads metadata keys from all nodes.
//!
//! These keys store lease metadata and the proxies' lists of waiters, for example. Lock safety does
//! not depend on them, so any node may lack them.

use std::sync::Arc;

use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::Reply;

/// The value of a metadata key, and its remaining TTL in milliseconds.
pub type MetadataKeyValue = (Arc<str>, u64);

/// A query that reads metadata keys from all nodes.
///
/// It waits for a quorum, so it sees every value that was written to a quorum.
#[derive(Debug)]
pub struct MetadataKeyQuery {
    quorum: Quorum,
    newest: Vec<Option<MetadataKeyValue>>,
    successes: usize,
    replies: usize,
    /// The test for a value that takes precedence over newer ones.
    is_preferred: fn(&str) -> bool,
}

impl MetadataKeyQuery {
    /// Starts a query on all nodes. `notes` is the number of keys to read.
    pub fn new(quorum: Quorum, notes: usize) -> Self {
        Self {
            quorum,
            newest: vec![None; notes],
            successes: 0,
            replies: 0,
            is_preferred: |_| false,
        }
    }

    /// Prefers the values that pass `is_preferred`, even to newer ones.
    pub fn preferring(self, is_preferred: fn(&str) -> bool) -> Self {
        Self { is_preferred, ..self }
    }

    /// Records a node's reply. Returns the newest value of each key as soon as a quorum has
    /// succeeded or all nodes have replied.
    ///
    /// The result is returned only once. The value with the longest remaining time counts as the
    /// newest.
    pub fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
    ) -> Option<Vec<Option<MetadataKeyValue>>> {
        let was_open = self.is_open();
        self.replies += 1;
        if let Reply::Notes(values) = reply {
            if self.quorum.includes(node) {
                self.successes += 1;
            }
            self.keep_newest(values);
        }

        if !was_open || self.is_open() {
            return None;
        }
        Some(std::mem::take(&mut self.newest))
    }

    fn keep_newest(&mut self, values: Vec<MetadataKeyValue>) {
        let is_preferred = self.is_preferred;
        let rank = |(text, left_ms): &MetadataKeyValue| (is_preferred(text), *left_ms);

        for (newest, value) in self.newest.iter_mut().zip(values) {
            let is_missing = value.0.is_empty();
            if !is_missing && newest.as_ref().is_none_or(|known| rank(known) < rank(&value)) {
                *newest = Some(value);
            }
        }
    }

    fn is_open(&self) -> bool {
        !self.quorum.reached(self.successes) && self.replies < self.quorum.nodes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_values_are_returned_once_a_quorum_has_replied() {
        let mut survey = MetadataKeyQuery::new(Quorum::of(3).unwrap(), 2);
        let notes = |one: (&str, u64), two: (&str, u64)| {
            Reply::Notes(vec![(one.0.into(), one.1), (two.0.into(), two.1)])
        };
        assert_eq!(survey.on_reply(0, notes(("old", 5), ("", 0))), None);
        let found = survey.on_reply(2, notes(("new", 9), ("other", 1)));
        assert_eq!(found, Some(vec![Some(("new".into(), 9)), Some(("other".into(), 1))]));
        assert_eq!(survey.on_reply(1, notes(("late", 10), ("", 0))), None);
    }

    #[test]
    fn the_survey_ends_with_the_last_reply_without_a_quorum() {
        let mut survey = MetadataKeyQuery::new(Quorum::of(3).unwrap(), 1);
        assert_eq!([0, 1].map(|node| survey.on_reply(node, Reply::Absent)), [None, None]);
        assert_eq!(
            survey.on_reply(2, Reply::Notes(vec![("a".into(), 1)])),
            Some(vec![Some(("a".into(), 1))])
        );
    }
}
