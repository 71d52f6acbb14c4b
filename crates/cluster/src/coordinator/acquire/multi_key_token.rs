//! Establishes one fencing token for a multi-key lease
//! (`docs/design/protocol/lock-types.md`, "Fencing token of a multi-key lease").
//!
//! Each key is granted with its own token. The lease uses the highest, so later grants of every key
//! must exceed that one.

use std::sync::Arc;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use redlockd_engine::fencing::{BLOCK_SIZE, Token};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::round::{LeaseRound, LeaseVerdict};
use redlockd_redis::node::Operation;
use redlockd_redis::node::reserved_keys::BLOCK_KEY;

use crate::coordinator::fanout::{ReplyWithMetadata, ask};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, FencingCounter};

impl Coordinator {
    /// Ensures that all future fencing tokens for the given locks exceed `highest`. Returns whether
    /// a quorum confirmed this for every lock.
    ///
    /// `keys` pairs each lock with the token that it was granted with.
    pub(super) async fn raise_keys_to(&self, keys: Vec<(&LockId, Token)>, highest: Token) -> bool {
        let raises = keys.into_iter().map(|(id, own)| self.raise_key_to(id, own, highest));
        join_all(raises).await.into_iter().all(|is_raised| is_raised)
    }

    async fn raise_key_to(&self, id: &LockId, own: Token, highest: Token) -> bool {
        match &self.counter {
            FencingCounter::Quorum => own == highest || self.raise_bucket_to(id, highest).await,
            // The key's voters already store the end of its own token's block.
            FencingCounter::Designated(_)
                if own.get().div_ceil(BLOCK_SIZE) == highest.get().div_ceil(BLOCK_SIZE) =>
            {
                true
            }
            FencingCounter::Designated(counter) => {
                let owner = match counter.link().status().probe {
                    Some(probe) => probe.run_id,
                    None => "none".into(),
                };
                Box::pin(self.raise_ceiling_to(id, highest, &owner)).await
            }
        }
    }

    /// Marks all fencing tokens up to `token` as taken, so that later grants get higher ones.
    ///
    /// The nodes store `token` as the end of the latest token block. Returns whether a quorum
    /// stores at least that value and still holds the lock. The next grant needs a vote from one of
    /// those nodes, so it cannot get a token from an earlier block.
    async fn raise_ceiling_to(&self, id: &LockId, token: Token, owner: &Arc<str>) -> bool {
        let mut replies: FuturesUnordered<_> = (0..self.links.len())
            .map(|node| self.raise_and_check(node, id, token, owner))
            .collect();

        let mut round = LeaseRound::new(self.quorum());
        while let Some((node, (reply, metadata))) = replies.next().await {
            let vote = metadata
                .and_then(|metadata| metadata.vote)
                .filter(|vote| vote.block_end >= token.get());
            if let Some(verdict) = round.record(node, reply, vote) {
                return verdict == LeaseVerdict::Held;
            }
        }
        false
    }

    /// Raises one node's token block end to `token`, and then checks that it holds the lease.
    async fn raise_and_check(
        &self,
        node: NodeIndex,
        id: &LockId,
        token: Token,
        owner: &Arc<str>,
    ) -> (NodeIndex, ReplyWithMetadata) {
        let link = &self.links[node];
        let raise =
            Operation::RaiseBlock { key: BLOCK_KEY.into(), end: token.get(), owner: owner.clone() };
        ask(link, raise, &*self.env).await;

        // A second call, because a reply reports the ceiling as it was before its batch.
        let check = Operation::check(id.mode, self.key(&id.name), id.value.clone());
        (node, ask(link, check, &*self.env).await)
    }
}
