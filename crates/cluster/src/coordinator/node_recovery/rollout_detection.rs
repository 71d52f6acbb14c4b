//! Detects the end of a rollout that changes the node list, `max_ttl` or the data loss policy
//! (`docs/design/protocol/reconfiguration.md`, "Missing announcements").
//!
//! Each proxy that is configured with the stored value announces this in an expiring Redis key.
//! Another proxy replaces the stored value with its own only once that announcement is missing. A
//! single misconfigured proxy therefore changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, join3};
use redlockd_engine::membership::{
    Announcement, AnnouncementReading, AnnouncementWatch, MembershipView, SettingFlags,
    StoredSettings,
};
use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::Operation;
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::membership::SharedMembershipState;
use redlockd_redis::node::reserved_keys::{PROBE_KEY, RECORD_KEY};
use redlockd_redis::node::time_and_random::Env;
use tracing::{info, warn};

use crate::coordinator::fanout::ask;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls one group of nodes for stored settings that no running proxy uses, and lets `membership`
/// replace them. Never returns.
pub(super) async fn run(
    membership: &SharedMembershipState,
    links: &[Arc<NodeLink>],
    env: &dyn Env,
) {
    let mut detector = RolloutDetector { membership, links, env, watches: BTreeMap::new() };
    let mut logged = None;

    loop {
        env.sleep_until(env.now() + POLL_INTERVAL).await;
        if membership.is_read_only() {
            continue;
        }

        let missing = detector.poll().await;
        detector.apply(&missing);

        let Some(settings) = membership.stored_settings() else { continue };
        if let Some(before) = &logged {
            log_changes(before, &settings);
        }
        logged = Some(settings);
    }
}

/// The watches of the announcements that have opposed this proxy's configuration.
struct RolloutDetector<'a> {
    membership: &'a SharedMembershipState,
    links: &'a [Arc<NodeLink>],
    env: &'a dyn Env,
    watches: BTreeMap<Announcement, AnnouncementWatch>,
}

impl RolloutDetector<'_> {
    /// Reads the opposing announcements, and returns those that are missing.
    async fn poll(&mut self) -> Vec<Announcement> {
        let quorum = self.membership.quorum();
        let mut missing = Vec::new();

        for announcement in self.membership.update(|view| view.opposing_announcements()) {
            let reads = quorum.members().map(|node| self.read(announcement, &self.links[node]));
            let readings = join_all(reads).await;
            let now = self.membership.since_epoch(self.env.now());

            let watch = self
                .watches
                .entry(announcement)
                .or_insert_with(|| AnnouncementWatch::new(announcement));
            for (node, reading) in quorum.members().zip(readings) {
                watch.record(node, reading, now);
            }
            if watch.is_missing(quorum) {
                missing.push(announcement);
            }
        }
        missing
    }

    /// Reads an announcement on one node. Returns `None` if the node does not reply.
    async fn read(
        &self,
        announcement: Announcement,
        link: &NodeLink,
    ) -> Option<AnnouncementReading> {
        let ((stored, metadata), (written, _), _) = join3(
            ask(link, Operation::Inspect { key: announcement.key().into() }, self.env),
            ask(link, Operation::probe_writes("", PROBE_KEY, false), self.env),
            // The reply to `INFO` updates the link's count of evictions.
            ask(link, Operation::Replication { key: RECORD_KEY.into() }, self.env),
        )
        .await;

        let ttl = match stored {
            Reply::Absent => None,
            Reply::Other(key) => Some(Duration::from_millis(key.left_ms.unwrap_or_default())),
            _ => return None,
        };
        Some(AnnouncementReading {
            ttl,
            has_vote: metadata?.vote.is_some(),
            accepts_writes: written == Reply::Yes,
            since_eviction: link.loss_history().evicted_at.map(|at| self.env.now() - at),
            incarnation: self.membership.update(|view| view.incarnation(link.index())),
        })
    }

    /// Starts the changes that the `missing` announcements have prevented.
    fn apply(&mut self, missing: &[Announcement]) {
        self.membership.on_unused_settings(SettingFlags {
            nodes: missing.contains(&Announcement::NodeList),
            max_ttl: missing.contains(&Announcement::MaxTtl),
        });

        if missing.contains(&Announcement::Wait)
            && self.membership.update(MembershipView::roll_out_resume)
        {
            warn!("no running proxy asks for the stored nodes.on_data_loss; storing `resume`");
            // If another proxy restores `wait`, the next change needs new evidence.
            self.watches.remove(&Announcement::Wait);
        }
    }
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
                "the node list in effect has changed, and differs from this proxy's configuration"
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
                "the max_ttl in effect differs from this proxy's configuration"
            );
        } else {
            info!(stored = ?now.max_ttl, "the max_ttl in effect has changed");
        }
    }
}
