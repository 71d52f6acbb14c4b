//! Synchronizes the nodes' fencing token counters before nodes are added or removed
//! (`docs/design/protocol/reconfiguration.md`, "Adding or removing a node").
//!
//! The highest counter values are copied between the nodes. `redlockd_engine::membership` decides
//! when, and on which nodes.

use std::sync::Arc;

use redlockd_engine::fencing::TokenBlockEnd;
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::operations::long_hold::{MAX_INDEX_SIZE, RepairThresholds};
use redlockd_engine::quorum::Quorum;
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::voting::reply::{NodeErrorKind, Reply};
use redlockd_redis::node::Operation;
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::membership::SharedMembershipState;
use redlockd_redis::node::reserved_keys::BLOCK_KEY;
use redlockd_redis::node::time_and_random::Env;

use crate::coordinator::fanout::ask;
use crate::coordinator::holds::repair::{GroupRoleInRepair, HoldStore, is_denied};
use crate::coordinator::token::quorum_counter::NodeTokenCounters;

/// Synchronizes the nodes' fencing token counters if a pending change to the node list requires it.
///
/// The highest counter values and the long holds are copied between the nodes.
pub(crate) async fn run(
    membership: &SharedMembershipState,
    links: &[Arc<NodeLink>],
    counter: FencingCounterKind,
    key_prefix: &str,
    env: &dyn Env,
) -> Result<(), NodeErrorKind> {
    let Some(handoff) = membership.begin_handoff() else { return Ok(()) };

    // Like a token, a hold from before the previous change may be on only half of the list.
    let nodes = (handoff.quorum(), handoff.nodes);
    match repair_holds(links, env, "", nodes).await {
        // The Redis user may not access the key prefixes of other proxies.
        Err(why) if is_denied(&why) => repair_holds(links, env, key_prefix, nodes).await?,
        outcome => outcome?,
    }

    let links: Vec<&NodeLink> = handoff.nodes.iter().map(|node| &*links[node]).collect();
    if counter == FencingCounterKind::Quorum {
        let mut counters = NodeTokenCounters::default();
        for link in &links {
            counters.read(link, env).await?;
        }
        for link in &links {
            counters.write_to(link, &Arc::default(), env).await?;
        }
    } else if let Some(TokenBlockEnd { number, owner }) =
        TokenBlockEnd::parse(&membership.latest_block())
    {
        // Each node's block was read together with the record that made the handoff due.
        for link in &links {
            let raise =
                Operation::RaiseBlock { key: BLOCK_KEY.into(), end: number, owner: owner.clone() };
            if let Reply::Unknown(why) = ask(link, raise, env).await.0 {
                return Err(why.kind);
            }
        }
    }

    membership.complete_handoff(&handoff);
    Ok(())
}

async fn repair_holds(
    links: &[Arc<NodeLink>],
    env: &dyn Env,
    key_prefix: &str,
    nodes: (Quorum, NodeSet),
) -> Result<(), NodeErrorKind> {
    let store = HoldStore::open(links, env, key_prefix, nodes).await?;
    let thresholds = RepairThresholds { index_limit: MAX_INDEX_SIZE, kept: None };
    store.repair(thresholds, |_| GroupRoleInRepair::Undecided).await?;
    Ok(())
}
