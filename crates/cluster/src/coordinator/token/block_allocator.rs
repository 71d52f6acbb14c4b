//! Reserves token blocks: the ranges from which the counter server issues fencing tokens
//! (`docs/design/protocol/tokens.md`, "Reserving token blocks").
//!
//! The lock nodes store the end of the latest block. This lets the counter server lose its data
//! safely, and prevents two counter servers from issuing the same tokens.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::fencing::next_block;
use redlockd_engine::quorum::vote_tally::VoteTally;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::voting::reply::{NodeErrorKind, Reply};
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::reserved_keys::BLOCK_KEY;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::{Operation, ReplyMetadata};

use crate::coordinator::fanout::{FanOut, QuorumReplyCounter, post_to_all};

/// An allocator that reserves token blocks (ranges of fencing tokens) on a quorum of the lock
/// nodes.
pub struct TokenBlockAllocator {
    links: Vec<Arc<NodeLink>>,
    quorum: Quorum,
    env: Arc<dyn Env>,
}

/// Each node's reply, or `None` if it has not replied yet.
type TokenBlockReplies = VoteTally<Option<(Reply, Option<ReplyMetadata>)>>;

impl TokenBlockAllocator {
    /// Creates an allocator that uses the lock nodes behind `links`.
    pub fn new(links: Vec<Arc<NodeLink>>, quorum: Quorum, env: Arc<dyn Env>) -> Self {
        Self { links, quorum, env }
    }

    fn quorum(&self) -> Quorum {
        self.links.first().and_then(|link| link.quorum()).unwrap_or(self.quorum)
    }

    /// Returns whether a quorum of the lock nodes can vote.
    pub fn has_quorum(&self) -> bool {
        self.quorum().reached(self.links.iter().filter(|link| link.can_serve()).count())
    }

    /// Returns the upper bound of the next token block to reserve.
    ///
    /// Reads the latest reserved block from a quorum first.
    pub async fn next(&self) -> Result<u64, NodeErrorKind> {
        let replies = self.ask_all(Operation::Inspect { key: BLOCK_KEY.into() }, |_| true).await;
        if !has_matching_quorum(&replies, |_| true) {
            return Err(self.no_quorum("read"));
        }

        let mut latest = 0;
        let mut now_us = 0;
        for metadata in replies.replies().flatten().filter_map(|(_, metadata)| *metadata) {
            now_us = now_us.max(metadata.time.micros);
            if let Some(vote) = metadata.vote {
                latest = latest.max(vote.block_end);
            }
        }
        Ok(next_block(latest, now_us))
    }

    /// Reserves the token block that ends at `end`. Returns `false` if another proxy reserved it
    /// first.
    ///
    /// `owner` is the Redis run ID of the counter server that will issue the tokens.
    pub async fn take(&self, end: u64, owner: &Arc<str>) -> Result<bool, NodeErrorKind> {
        let raise = Operation::RaiseBlock { key: BLOCK_KEY.into(), end, owner: owner.clone() };
        let replies = self.ask_all(raise, has_reserved_block).await;

        if has_matching_quorum(&replies, has_reserved_block) {
            return Ok(true);
        }
        if replies.replies().flatten().any(|(reply, _)| matches!(reply, Reply::Other(_))) {
            return Ok(false);
        }
        Err(self.no_quorum("reserved"))
    }

    /// Marks all fencing tokens up to `end` as reserved on a quorum of nodes.
    ///
    /// Raises the end of the latest token block to at least `end`.
    pub async fn raise(&self, end: u64, owner: &Arc<str>) -> Result<(), NodeErrorKind> {
        let raise = Operation::RaiseBlock { key: BLOCK_KEY.into(), end, owner: owner.clone() };
        let replies = self.ask_all(raise, covers_block).await;

        if has_matching_quorum(&replies, covers_block) {
            Ok(())
        } else {
            Err(self.no_quorum("raised"))
        }
    }

    /// Sleeps for a random 1 to 11 ms, so that a competing proxy can finish reserving a token
    /// block.
    pub async fn pause(&self) {
        let pause = Duration::from_micros(1_000 + self.env.random() % 10_000);
        self.env.sleep_until(self.env.now() + pause).await;
    }

    fn no_quorum(&self, what: &str) -> NodeErrorKind {
        let needed = self.quorum().size();
        let nodes = self.quorum().listed();
        NodeErrorKind::Down(
            format!(
                "the range of fencing tokens could not be {what}: {needed} of {nodes} lock nodes \
                 must respond"
            )
            .into(),
        )
    }

    /// Sends `op` to all nodes and collects the replies.
    ///
    /// Returns once `accepts` is true for a quorum of replies, or all nodes have replied or timed
    /// out.
    async fn ask_all(&self, op: Operation, accepts: fn(&Reply) -> bool) -> TokenBlockReplies {
        let poll =
            TokenBlockReplyCollector { replies: VoteTally::new(self.quorum(), None), accepts };
        let fan_out = Arc::new(FanOut::new(poll));
        post_to_all(&self.links, &fan_out, self.env.now(), op);
        fan_out.answer().await
    }
}

/// Returns whether a node has reserved the requested token block for this proxy.
fn has_reserved_block(reply: &Reply) -> bool {
    *reply == Reply::Yes
}

/// Returns whether a node stores the requested token block or a later one.
pub(in crate::coordinator) fn covers_block(reply: &Reply) -> bool {
    matches!(reply, Reply::Yes | Reply::Other(_))
}

/// Returns whether `accepts` is true for the replies of a quorum of nodes.
///
/// The nodes of that quorum must agree on each other's incarnation IDs.
fn has_matching_quorum(replies: &TokenBlockReplies, accepts: fn(&Reply) -> bool) -> bool {
    replies.has_quorum(|answer| answer.as_ref().is_some_and(|(reply, _)| accepts(reply)))
}

/// The nodes' replies to a request that reads or reserves a block of fencing tokens.
///
/// It finishes once a quorum of replies is accepted, or all nodes have replied or timed out.
struct TokenBlockReplyCollector {
    replies: TokenBlockReplies,
    accepts: fn(&Reply) -> bool,
}

impl QuorumReplyCounter for TokenBlockReplyCollector {
    type Outcome = TokenBlockReplies;

    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> Option<TokenBlockReplies> {
        if self.replies[node].is_none() {
            let vote = metadata.and_then(|metadata| metadata.vote);
            self.replies.record(node, Some((reply, metadata)), vote);
        }

        let is_over = has_matching_quorum(&self.replies, self.accepts)
            || self.replies.replies().all(Option::is_some);
        if is_over { Some(self.replies.clone()) } else { None }
    }
}
