//! Derives fencing tokens from the counters that the lock nodes store, and copies those counters to
//! a node that lacks them (`docs/design/protocol/tokens.md`, "Quorum counter").
//!
//! Each lock name hashes to one counter, called a bucket. The bucket is incremented as part of each
//! vote; see `coordinator::acquire`.

use std::collections::BTreeMap;
use std::sync::Arc;

use redlockd_engine::fencing::BUCKETS;
use redlockd_engine::membership::MembershipProof;
use redlockd_engine::mutant;
use redlockd_engine::quorum::vote_tally::ScanEligibility;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::reserved_keys::COUNTERS_KEY;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::{Operation, ReplyMetadata};

use crate::coordinator::fanout::ask;

/// The number of fencing token counters raised per call, which takes about 1 ms of server time.
const BUCKETS_PER_CALL: usize = 1_000;

/// Returns the index of the fencing token counter that a lock name hashes to. The mapping must be
/// identical in every proxy and version.
pub fn bucket(name: &str) -> u16 {
    // The cast is lossless: the result is below `BUCKETS`.
    (crc32fast::hash(name.as_bytes()) % u32::from(BUCKETS)) as u16
}

/// Returns a reply's proof that the node could vote when it updated its fencing token counter.
pub(in crate::coordinator) fn counter_proof(
    metadata: Option<ReplyMetadata>,
) -> Option<MembershipProof> {
    if mutant!("raise-ignores-incarnation") {
        return Some(MembershipProof::default());
    }
    metadata?.vote
}

/// The fencing token counters of one node, or the maximum of each counter over several nodes.
#[derive(Default)]
pub(crate) struct NodeTokenCounters {
    /// The starting value of the fencing token counters that have never been incremented.
    pub base: u64,
    numbers: BTreeMap<u16, u64>,
}

impl NodeTokenCounters {
    /// Reads a node's fencing token counters and merges them into `self`, keeping the higher value
    /// of each.
    ///
    /// The returned metadata has a membership proof only if the node could vote and kept its
    /// incarnation ID during the whole read.
    pub(crate) async fn read(
        &mut self,
        link: &NodeLink,
        env: &dyn Env,
    ) -> Result<ReplyMetadata, NodeErrorKind> {
        let mut from = Arc::from("0");
        let mut proof = ScanEligibility::default();

        loop {
            match ask(link, Operation::ReadCounters { key: COUNTERS_KEY.into(), from }, env).await {
                (Reply::Counters { base, next, numbers }, Some(metadata)) => {
                    self.base = self.base.max(base);
                    for (bucket, number) in numbers {
                        let highest = self.numbers.entry(bucket).or_default();
                        *highest = (*highest).max(number);
                    }

                    let vote = proof.extend(link.index(), metadata.vote);
                    if &*next == "0" {
                        return Ok(ReplyMetadata { vote, ..metadata });
                    }
                    from = next;
                }
                (Reply::Unknown(NodeError { kind, .. }), _) => return Err(kind),
                _ => return Err(NodeErrorKind::NotAwaited),
            }
        }
    }

    /// Returns the highest value of any fencing token counter, including the starting value of
    /// unused counters.
    pub(crate) fn highest(&self) -> u64 {
        self.numbers.values().copied().max().unwrap_or_default().max(self.base)
    }

    /// Raises a node's fencing token counters to these values.
    ///
    /// Returns `Ok(false)` if the node's recovery with the ID `recovery_id` has finished or was
    /// replaced. An empty ID skips that check.
    pub(crate) async fn write_to(
        &self,
        link: &NodeLink,
        recovery_id: &Arc<str>,
        env: &dyn Env,
    ) -> Result<bool, NodeErrorKind> {
        let pairs: Vec<String> = self
            .numbers
            .iter()
            // The base stands for every bucket that is not above it.
            .filter(|(_, number)| **number > self.base)
            .map(|(bucket, number)| format!("{bucket}={number}"))
            .collect();

        // Without any buckets, send one call for the base alone.
        let mut parts: Vec<&[String]> = pairs.chunks(BUCKETS_PER_CALL).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }

        for (index, part) in parts.into_iter().enumerate() {
            // If Redis evicts the counters between two calls, the missing base reveals that.
            let base = if index == 0 { self.base } else { 0 };
            let op = Operation::RaiseCounters {
                key: COUNTERS_KEY.into(),
                recovery_id: recovery_id.clone(),
                base,
                numbers: part.join(",").into(),
            };
            match ask(link, op, env).await.0 {
                Reply::Yes => {}
                Reply::Absent => return Ok(false),
                Reply::Unknown(NodeError { kind, .. }) => return Err(kind),
                _ => return Err(NodeErrorKind::NotAwaited),
            }
        }
        Ok(true)
    }
}
