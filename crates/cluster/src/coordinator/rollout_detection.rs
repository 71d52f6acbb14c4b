//! Detects the end of a rollout that changes the node list or `max_ttl`
//! (`docs/design/protocol/reconfiguration.md`, "Stored settings").
//!
//! The rollout has ended once no running proxy is configured with the value that the nodes store.
//!
//! Each proxy that is configured with the stored value announces this in an expiring Redis key.
//! Another proxy replaces the stored value with its own only after those announcements have
//! stopped. A single misconfigured proxy therefore changes nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::membership::{SettingFlags, StoredSettings};
use redlockd_engine::reply::Reply;
use redlockd_engine::vote_tally::VoteTally;
use tracing::{info, warn};

use super::fanout::ask;
use crate::node::Operation;
use crate::node::link::NodeLink;
use crate::node::membership::SharedMembershipState;
use crate::node::settings_in_use::{ANNOUNCEMENT_TTL, MAX_TTL_IN_USE_KEY, NODES_IN_USE_KEY};
use crate::node::time_and_random::Env;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls one group of nodes for stored settings that no running proxy uses. Never returns.
///
/// The settings are the node list and `max_ttl`. An unused one is reported to `membership`, which
/// can then replace it.
pub(super) async fn run(
    membership: &SharedMembershipState,
    links: &[Arc<NodeLink>],
    env: &dyn Env,
) {
    let mut logged = None;
    let mut serving_since = None;

    loop {
        env.sleep_until(env.now() + POLL_INTERVAL).await;
        let Some(settings) = membership.stored_settings() else { continue };
        if membership.is_read_only() {
            continue;
        }
        let wanted = membership.wanted_changes();

        // Give other proxies time to announce themselves after a common start or an outage.
        let has_quorum =
            membership.quorum().reached(links.iter().filter(|link| link.can_serve()).count());
        serving_since.get_or_insert(env.now());
        if !has_quorum {
            serving_since = None;
        }
        let may_change = serving_since.is_some_and(|since| env.now() - since >= ANNOUNCEMENT_TTL);

        membership.on_unused_settings(SettingFlags {
            nodes: may_change
                && wanted.nodes
                && is_unused(NODES_IN_USE_KEY, membership, links, env).await,
            max_ttl: may_change
                && wanted.max_ttl
                && is_unused(MAX_TTL_IN_USE_KEY, membership, links, env).await,
        });

        if let Some(before) = &logged {
            log_changes(before, &settings);
        }
        logged = Some(settings);
    }
}

/// Returns whether every proxy has stopped using the stored setting that `key` stands for.
///
/// Proxies keep the Redis key `key` alive while they use the setting, so this checks that a quorum
/// of voting nodes lacks the key.
async fn is_unused(
    key: &str,
    membership: &SharedMembershipState,
    links: &[Arc<NodeLink>],
    env: &dyn Env,
) -> bool {
    let mut replies = VoteTally::new(membership.quorum(), false);
    let answers =
        join_all(links.iter().map(|link| ask(link, Operation::Inspect { key: key.into() }, env)))
            .await;
    for (node, (reply, metadata)) in answers.into_iter().enumerate() {
        replies.record(node, reply == Reply::Absent, metadata.and_then(|metadata| metadata.vote));
    }
    replies.has_quorum(|is_absent| *is_absent)
}

/// Logs each change to the settings that the nodes store. Differences at startup are logged by the
/// preflight checks instead.
fn log_changes(before: &StoredSettings, now: &StoredSettings) {
    if before.nodes != now.nodes {
        let stored = now.nodes.join(",");
        let configured = now.configured_nodes.join(",");
        if now.nodes_differ() {
            warn!(
                stored,
                configured,
                "the node list in effect has changed, and differs from this proxy's file"
            );
        } else {
            info!(stored, "the node list in effect has changed");
        }
    }

    if before.max_ttl != now.max_ttl {
        if now.max_ttl_differs() {
            warn!(
                stored = ?now.max_ttl,
                configured = ?now.configured_max_ttl,
                "the max_ttl in effect differs from this proxy's file"
            );
        } else {
            info!(stored = ?now.max_ttl, "the max_ttl in effect has changed");
        }
    }
}
