//! Stores the `resume` policy once every running proxy asks for it
//! (`docs/design/protocol/recovery.md`, "Changing the policy").
//!
//! Unlike other rollouts, this one needs no votes, so that it also ends a quarantine.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::membership::MembershipView;
use redlockd_engine::reply::Reply;
use tracing::warn;

use super::fanout::ask;
use crate::node::Operation;
use crate::node::link::NodeLink;
use crate::node::membership::SharedMembershipState;
use crate::node::settings_in_use::{ANNOUNCEMENT_TTL, WAIT_IN_USE_KEY};
use crate::node::time_and_random::Env;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a running proxy has to repeat an announcement that the nodes have lost.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(6);

/// Polls one group of nodes for proxies that rely on `wait`. Never returns.
pub(super) async fn run(
    membership: &SharedMembershipState,
    links: &[Arc<NodeLink>],
    env: &dyn Env,
) {
    let mut due = env.now() + ANNOUNCEMENT_TTL;
    let mut last_poll = env.now();
    loop {
        env.sleep_until(env.now() + POLL_INTERVAL).await;
        let is_announced = is_wait_announced(membership, links, env).await;

        let now = env.now();
        let was_paused = now > last_poll + 3 * POLL_INTERVAL;
        last_poll = now;

        match is_announced {
            Some(true) => due = due.max(now + REFRESH_TIMEOUT),
            Some(false) if !was_paused => {}
            // After an outage, the other proxies need time to reconnect.
            _ => due = now + ANNOUNCEMENT_TTL,
        }
        if now >= due {
            warn!("every running proxy sets nodes.on_data_loss to `resume`; storing that policy");
            membership.update(MembershipView::roll_out_resume);
            due = now + ANNOUNCEMENT_TTL;
        }
    }
}

/// Returns whether any node has an announcement of `wait`, or `None` if this proxy wants no change
/// or reaches no quorum.
async fn is_wait_announced(
    membership: &SharedMembershipState,
    links: &[Arc<NodeLink>],
    env: &dyn Env,
) -> Option<bool> {
    if membership.is_read_only() || !membership.update(|view| view.wants_resume()) {
        return None;
    }

    let quorum = membership.quorum();
    let read = Operation::Inspect { key: WAIT_IN_USE_KEY.into() };
    let replies = join_all(quorum.members().map(|node| ask(&links[node], read.clone(), env))).await;
    if replies.iter().any(|(reply, _)| matches!(reply, Reply::Other(_))) {
        return Some(true);
    }
    let absent = replies.iter().filter(|(reply, _)| *reply == Reply::Absent).count();
    quorum.reached(absent).then_some(false)
}
