//! Gets one attempt's fencing token from the counter server, and checks it against the attempt's
//! votes (`docs/design/protocol/tokens.md`, "Detecting an outdated counter server").

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redlockd_engine::fencing::Token;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_engine::voting::round::FencingTokenVerdict;
use redlockd_redis::node::Operation;
use redlockd_redis::node::reserved_keys::BLOCK_KEY;

use crate::coordinator::acquire::vote_collector::VoteCollector;
use crate::coordinator::fanout::ask;
use crate::coordinator::token::block_allocator::covers_block;
use crate::coordinator::token::designated_counter::{CounterServerClient, IssuedToken};

/// The interval at which an attempt that has used half of its TTL checks the counter server.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl CounterServerClient {
    /// Returns the fencing token for an attempt that has reached its quorum.
    ///
    /// If the server times out, a token that `is_required` is still awaited until `half_ttl`
    /// completes.
    pub(in crate::coordinator) async fn token(
        self: &Arc<Self>,
        collector: &Arc<VoteCollector>,
        is_required: bool,
        half_ttl: impl Future<Output = ()> + Unpin,
    ) -> Result<Token, NodeErrorKind> {
        let token = pin!(self.current_token(collector, is_required));
        tokio::select! {
            biased;
            token = token => token,
            () = self.await_outage(collector, half_ttl) => Err(NodeErrorKind::Silent),
            () = self.await_timeout(collector), if !is_required => Err(NodeErrorKind::Silent),
        }
    }

    /// Requests tokens until one is from the latest token block that the voters know. Returns it
    /// once a quorum of them stores that block.
    async fn current_token(
        self: &Arc<Self>,
        collector: &Arc<VoteCollector>,
        is_required: bool,
    ) -> Result<Token, NodeErrorKind> {
        loop {
            if !is_required && self.link().is_overdue() {
                collector.coordinator.metrics.tokens_unavailable(1);
                return Err(NodeErrorKind::Silent);
            }

            self.request(collector.clone());
            let issued = collector.issued_token.take().await?;

            let later = loop {
                let verdict = collector.lock().round.check_token(issued.block_end);
                match verdict {
                    FencingTokenVerdict::Valid => return Ok(issued.token),
                    FencingTokenVerdict::Stale { later } => break later,
                    FencingTokenVerdict::StoreBlock(nodes) if nodes.is_empty() => {
                        let why = "a quorum granted the lock, but some of its nodes failed to \
                            store the newly reserved range of fencing tokens";
                        return Err(NodeErrorKind::ServerError(why.into()));
                    }
                    FencingTokenVerdict::StoreBlock(nodes) => {
                        store_block(collector, &issued, nodes).await;
                    }
                }
            };
            self.on_stale_block(later);
        }
    }

    /// Waits until `half_ttl` has completed and the counter server is not responding.
    async fn await_outage(&self, collector: &VoteCollector, half_ttl: impl Future<Output = ()>) {
        half_ttl.await;

        let env = &collector.coordinator.env;
        while self.link().is_up() || !collector.lock().round.has_quorum() {
            env.sleep_until(env.now() + TOKEN_CHECK_INTERVAL).await;
        }
    }

    /// Waits until a call to the counter server times out.
    async fn await_timeout(&self, collector: &VoteCollector) {
        loop {
            let timeout = self.link().next_timeout();
            if self.link().is_overdue() && collector.lock().round.has_quorum() {
                return;
            }
            timeout.await;
        }
    }
}

/// Stores a token's block on the voters `nodes`, which is needed once per block.
///
/// Returns after the reply that completes a quorum or shows a later block, or after the last one.
async fn store_block(collector: &VoteCollector, issued: &IssuedToken, nodes: Vec<NodeIndex>) {
    let coordinator = &collector.coordinator;
    let end = issued.block_end;
    let store = |node: NodeIndex| async move {
        let op = Operation::RaiseBlock { key: BLOCK_KEY.into(), end, owner: issued.owner.clone() };
        (node, ask(&coordinator.links[node], op, &*coordinator.env).await)
    };

    let mut replies: FuturesUnordered<_> = nodes.into_iter().map(store).collect();
    while let Some((node, (reply, metadata))) = replies.next().await {
        let proof = metadata.and_then(|metadata| metadata.vote).filter(|_| covers_block(&reply));
        let round = &mut collector.lock().round;
        round.on_block_stored(node, end, proof);
        if !matches!(round.check_token(end), FencingTokenVerdict::StoreBlock(_)) {
            return;
        }
    }
}
