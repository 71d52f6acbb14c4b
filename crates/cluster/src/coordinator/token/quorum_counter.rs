//! Derives fencing tokens from the counters that the lock nodes store, and copies those counters to
//! a node that lacks them (`docs/design/protocol/tokens.md`, "Quorum counter").
//!
//! Each lock name hashes to one counter, called a bucket. The bucket is incremented as part of each
//! vote; see `coordinator::acquire`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redlockd_engine::fencing::{BUCKETS, QuorumTokenRound, Token, TokenRoundAction};
use redlockd_engine::membership::MembershipProof;
use redlockd_engine::mutant;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::quorum::vote_tally::ScanEligibility;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::reserved_keys::COUNTERS_KEY;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::{Operation, ReplyMetadata};

use crate::coordinator::acquire::vote_collector::VoteCollector;
use crate::coordinator::fanout::ask;

/// The number of fencing token counters raised per call, which takes about 1 ms of server time.
const BUCKETS_PER_CALL: usize = 1_000;

/// Returns the index of the fencing token counter that a lock name hashes to. The mapping must be
/// identical in every proxy and version.
pub fn bucket(name: &str) -> u16 {
    // The cast is lossless: the result is below `BUCKETS`.
    (crc32fast::hash(name.as_bytes()) % u32::from(BUCKETS)) as u16
}

/// Returns the fencing token for an attempt that has reached its quorum.
///
/// The token is the highest counter among the voters. If fewer than a quorum have that value, the
/// lower counters are raised first.
pub(in crate::coordinator) async fn token(
    collector: &VoteCollector,
) -> Result<Token, NodeErrorKind> {
    let metrics = &collector.coordinator.metrics;
    let number = match with_counts(collector, QuorumTokenRound::first_step) {
        TokenRoundAction::Token(number) => Some(number),
        TokenRoundAction::Raise(nodes) => raise_counters(collector, nodes).await,
        TokenRoundAction::Failed => None,
    };
    let Some(number) = number else {
        metrics.tokens_unavailable(1);
        let why = "a quorum granted the lock, but one of its nodes failed before it stored the \
            fencing token";
        return Err(NodeErrorKind::ServerError(why.into()));
    };

    metrics.tokens(1, number);
    Token::new(number).ok_or_else(|| {
        let why = format!("the fencing counter value {number} is not a valid fencing token");
        NodeErrorKind::ServerError(why.into())
    })
}

/// Raises the counters of `nodes`, and of further voters if one fails. Returns the value that a
/// quorum stores, or `None` if too few voters remain.
async fn raise_counters(collector: &VoteCollector, nodes: Vec<(NodeIndex, u64)>) -> Option<u64> {
    let VoteCollector { coordinator, name, value, .. } = collector;
    let raise = |(node, token): (NodeIndex, u64)| async move {
        let key = coordinator.key(name);
        let bucket = bucket(name.as_str());
        let op = Operation::RaiseBucket { key, value: value.clone(), bucket, token };
        (node, ask(&coordinator.links[node], op, &*coordinator.env).await)
    };

    let mut replies: FuturesUnordered<_> = nodes.into_iter().map(raise).collect();
    loop {
        let (node, (reply, metadata)) = replies.next().await?;
        let proof = if reply == Reply::Yes { counter_proof(metadata) } else { None };

        match with_counts(collector, |counts| counts.record_raise(node, proof)) {
            Some(TokenRoundAction::Token(number)) => return Some(number),
            Some(TokenRoundAction::Failed) => return None,
            Some(TokenRoundAction::Raise(nodes)) => replies.extend(nodes.into_iter().map(raise)),
            None => {}
        }
    }
}

fn with_counts<T>(collector: &VoteCollector, work: impl FnOnce(&mut QuorumTokenRound) -> T) -> T {
    work(collector.lock().counts.as_mut().expect("the quorum counter's attempts have counts"))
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
