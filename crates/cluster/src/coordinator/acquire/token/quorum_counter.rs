//! Gets one attempt's fencing token from the counters that its voters have returned
//! (`docs/design/protocol/tokens.md`, "Quorum counter").

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redlockd_engine::fencing::{QuorumTokenRound, Token, TokenRoundAction};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{NodeErrorKind, Reply};
use redlockd_redis::node::Operation;

use crate::coordinator::acquire::vote_collector::VoteCollector;
use crate::coordinator::fanout::ask;
use crate::coordinator::token::quorum_counter::{bucket, counter_proof};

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
