//! Merges consecutive tombstone writes into one operation. A tombstone records an ended lease.
//!
//! While a node is down, every release stores a tombstone on the other nodes. All tombstones are
//! members of one sorted set, so a merged operation needs only one command to add them and one to
//! trim the set.

use std::iter::repeat_n;

use redlockd_engine::voting::reply::Reply;

use crate::node::Operation;

/// A batch in which consecutive tombstone operations with the same TTL have been merged into one.
pub(super) struct MergedTombstones<'a> {
    /// Groups of consecutive operations, each with its merged replacement.
    ///
    /// The replacement is `None` for a group of one.
    runs: Vec<(&'a [&'a Operation], Option<Operation>)>,
}

impl<'a> MergedTombstones<'a> {
    /// Merges the tombstones of `batch`. Returns `None` if there is nothing to merge.
    pub(super) fn of(batch: &'a [&'a Operation]) -> Option<Self> {
        if !batch.windows(2).any(|pair| can_merge(pair[0], pair[1])) {
            return None;
        }

        let runs = batch.chunk_by(|one, next| can_merge(one, next));
        Some(Self { runs: runs.map(|run| (run, merge(run))).collect() })
    }

    /// Returns the operations to send.
    pub(super) fn batch(&self) -> Vec<&Operation> {
        self.runs.iter().map(|(run, merged)| merged.as_ref().unwrap_or(run[0])).collect()
    }

    /// Converts the replies to [`Self::batch`] to one reply per original operation.
    pub(super) fn split_replies(&self, replies: Vec<Reply>) -> Vec<Reply> {
        self.runs
            .iter()
            .zip(replies)
            .flat_map(|((run, _), reply)| repeat_n(reply, run.len()))
            .collect()
    }
}

/// The arguments of a tombstone operation.
struct Tombstone<'a> {
    members: &'a str,
    ms: u64,
    packed_keys: &'a str,
}

/// Returns the arguments of `op` if it is a tombstone write that can be merged.
///
/// It must list the lock key of each tombstone, because the script pairs tombstones with keys by
/// position.
fn tombstone(op: &Operation) -> Option<Tombstone<'_>> {
    match op {
        Operation::AddTombstones { members, ms, packed_keys, .. } if !packed_keys.is_empty() => {
            Some(Tombstone { members, ms: *ms, packed_keys })
        }
        _ => None,
    }
}

fn can_merge(one: &Operation, next: &Operation) -> bool {
    tombstone(one).is_some_and(|one| tombstone(next).is_some_and(|next| one.ms == next.ms))
}

/// Returns the operation that replaces `run`, or `None` if the run has a single operation.
fn merge(run: &[&Operation]) -> Option<Operation> {
    let tombstones: Vec<Tombstone<'_>> = run.iter().filter_map(|op| tombstone(op)).collect();
    let ms = tombstones.get(1)?.ms;
    let members: Vec<&str> = tombstones.iter().map(|tombstone| tombstone.members).collect();
    let packed_keys: String = tombstones.iter().map(|tombstone| tombstone.packed_keys).collect();
    Some(Operation::add_tombstones(members.join(" ").into(), ms, packed_keys.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_tombstones_with_keys_and_one_ttl_are_merged() {
        let add = |members: &str, ms, keys: &str| {
            Operation::add_tombstones(members.into(), ms, keys.into())
        };
        let inspect = || Operation::Inspect { key: "other".into() };
        let ops = [
            add("a", 1, "1:A"),
            add("b", 1, "1:B"),
            add("c", 2, "1:C"),
            add("d e", 2, ""),
            inspect(),
            add("f", 2, "1:F"),
        ];
        let batch: Vec<&Operation> = ops.iter().collect();
        let merged = MergedTombstones::of(&batch).unwrap();
        assert_eq!(merged.batch(), [&add("a b", 1, "1:A1:B"), &ops[2], &ops[3], &ops[4], &ops[5]]);
        let reply = |number| Reply::Counted { number };
        assert_eq!(
            merged.split_replies([0, 1, 2, 3, 4].map(reply).into()),
            [0, 0, 1, 2, 3, 4].map(reply)
        );
        assert!(MergedTombstones::of(&batch[1..]).is_none());
    }
}
