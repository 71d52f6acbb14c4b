//! Shares information about waiting callers between proxies, and uses it to break deadlocks
//! (`docs/design/protocol/sessions.md`, "Deadlock detection").
//!
//! A proxy stores a wait report on the nodes while it has long-waiting callers. It reads the other
//! proxies' reports on request, or when one of its callers might be deadlocked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use redlockd_engine::lease::LockName;
use redlockd_engine::voting::round::{MetadataKeyQuery, MetadataKeyValue};
use redlockd_engine::waiting::deadlock::{DeadlockParticipant, find_cycles};
use redlockd_engine::waiting::wait_report::WaitReport;
use redlockd_redis::node::Key;
use redlockd_redis::node::calls::notes;
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;
use tokio::time::Instant;
use tracing::info;

use crate::coordinator::Coordinator;
use crate::coordinator::fanout::{FanOut, post_to_all};

/// The Redis key of the index of all proxies' wait queue reports.
///
/// It lists the keys under which the reports are published.
const REPORT_INDEX_KEY: &str = "redlockd:waits";

/// The TTL of the Redis key in which a proxy publishes its wait queues. The key is rewritten every
/// second.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// The interval at which a proxy publishes its wait queues. It publishes more often while a
/// deadlock is possible.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long to cache the wait queue reports of all proxies.
///
/// They are cached because the status page and its clients poll them.
const REPORT_CACHE_TTL: Duration = Duration::from_millis(200);

/// The state for sharing wait queue reports with other proxies.
///
/// Includes a cache of the reports that all proxies have published.
#[derive(Default)]
pub(in crate::coordinator) struct WaitReportState {
    published_at: Mutex<Option<Instant>>,
    cached: tokio::sync::Mutex<Option<(Instant, Arc<[WaitReport]>)>>,
    /// Whether a deadlock detection task is running.
    detecting_deadlocks: AtomicBool,
}

impl Coordinator {
    /// Publishes this proxy's wait queues on the nodes and starts deadlock detection if needed.
    /// Called periodically.
    pub(in crate::coordinator) fn update_wait_reports(self: &Arc<Self>) {
        let now = self.env.now();
        let (queues, may_deadlock) = self.wait_queues.long_waits(now, self.wall_ms());

        let mut published_at = self.waits.published_at.lock();
        let is_due = if queues.is_empty() {
            // When the last waiter leaves, publish one empty report instead of deleting the key. A
            // node that missed a deletion would keep serving the old report.
            published_at.is_some()
        } else {
            published_at.is_none_or(|at| may_deadlock || now - at >= REPORT_INTERVAL)
        };
        if is_due {
            *published_at = if queues.is_empty() { None } else { Some(now) };
            let report = WaitReport { proxy: self.name().to_owned(), queues };
            self.publish_report(report.write(), now);
        }

        if !may_deadlock {
            self.metrics.deadlocks(0);
        } else if !self.waits.detecting_deadlocks.swap(true, Ordering::AcqRel) {
            let this = self.clone();
            let detect = async move {
                this.break_deadlocks().await;
                this.waits.detecting_deadlocks.store(false, Ordering::Release);
            };
            self.tasks.spawn(detect.boxed());
        }
    }

    /// Returns this proxy's display name.
    pub fn name(&self) -> &str {
        &self.proxy.name
    }

    /// Returns the key and the length of every wait queue at this coordinator.
    pub(crate) fn wait_queue_lengths(&self) -> Vec<(LockName, usize)> {
        self.wait_queues.lengths()
    }

    /// Returns the wall-clock time in Unix milliseconds.
    pub(in crate::coordinator) fn wall_ms(&self) -> u64 {
        let since = self.env.wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn publish_report(&self, text: String, now: Instant) {
        let key = format!("{REPORT_INDEX_KEY}:{}", self.channels.proxy_id()).into();
        let ms = REPORT_TTL.as_millis() as u64;
        let write = notes::write_listed(key, text.into(), ms, REPORT_INDEX_KEY.into());
        post_to_all(&self.links, &Arc::new(DiscardReplyHandler), now, write.into());
    }

    /// Returns one report of waiting callers per proxy, including this proxy. Omits reports that
    /// cannot be read.
    pub async fn waits(&self) -> Arc<[WaitReport]> {
        let mut cached = self.waits.cached.lock().await;
        if let Some((at, reports)) = &*cached
            && self.env.now() - *at < REPORT_CACHE_TTL
        {
            return reports.clone();
        }

        let queues = self.wait_queues.all_waits(self.env.now(), self.wall_ms());
        let here = WaitReport { proxy: self.name().to_owned(), queues };
        let reports: Arc<[WaitReport]> =
            std::iter::once(here).chain(self.read_other_reports().await).collect();
        *cached = Some((self.env.now(), reports.clone()));
        reports
    }

    async fn read_other_reports(&self) -> Vec<WaitReport> {
        let Some(Some((list, _))) = self.read_notes(vec![REPORT_INDEX_KEY.into()]).await.pop()
        else {
            return Vec::new();
        };
        let keys: Vec<Key> = list
            .lines()
            .filter(|key| !key.ends_with(self.channels.proxy_id()))
            .map(Key::from)
            .collect();

        let mut reports = Vec::new();
        for (text, left_ms) in self.read_notes(keys).await.into_iter().flatten() {
            let age_ms = (REPORT_TTL.as_millis() as u64).saturating_sub(left_ms);
            reports.push(WaitReport::read(&text, age_ms));
        }
        reports
    }

    /// Reads keys that store diagnostic text, such as lease metadata, from the nodes. Returns each
    /// key's text and remaining TTL, or `None` for a missing key.
    pub(in crate::coordinator) async fn read_notes(
        &self,
        keys: Vec<Key>,
    ) -> Vec<Option<MetadataKeyValue>> {
        self.read_notes_preferring(keys, |_| false).await
    }

    /// Reads like [`Self::read_notes`], but prefers the texts that pass `is_preferred` to newer ones.
    pub(in crate::coordinator) async fn read_notes_preferring(
        &self,
        keys: Vec<Key>,
        is_preferred: fn(&str) -> bool,
    ) -> Vec<Option<MetadataKeyValue>> {
        if keys.is_empty() {
            return Vec::new();
        }
        let query = MetadataKeyQuery::new(self.quorum(), keys.len()).preferring(is_preferred);
        let fan_out = Arc::new(FanOut::new(query));
        let read = notes::read(&keys).into();

        // This read is not a vote, so it bypasses request tracing.
        post_to_all(&self.links, &fan_out, self.env.now(), read);
        fan_out.answer().await
    }

    /// Detects deadlocks and breaks each by aborting one waiter's request.
    ///
    /// The waiter is chosen among those that allow this. Only the proxy at which it waits aborts
    /// the request.
    async fn break_deadlocks(&self) {
        let here = WaitReport {
            proxy: self.name().to_owned(),
            queues: self.wait_queues.long_waits(self.env.now(), self.wall_ms()).0,
        };
        let reports: Vec<WaitReport> =
            std::iter::once(here).chain(self.read_other_reports().await).collect();
        let found = find_cycles(&reports);

        // Every shard sees all deadlocks. Count each one only in the shard that owns the lowest
        // name for which a caller of this proxy waits.
        let firsts = found.iter().filter_map(|cycle| {
            cycle
                .0
                .iter()
                .filter(|member| member.proxy == self.name())
                .map(|member| &member.wants)
                .min()
        });
        self.metrics.deadlocks(firsts.filter(|name| self.waiters(name) > 0).count());

        for cycle in found {
            let Some(victim) = cycle.victim().filter(|member| member.proxy == self.name()).cloned()
            else {
                continue;
            };

            // Callers only claim to hold leases, so verify each claim on the nodes.
            let checks =
                join_all(cycle.0.iter().map(|member| self.still_holds_lease(member))).await;
            if checks.into_iter().all(|is_held| is_held) {
                info!(
                    name = victim.wants.as_str(),
                    callers = cycle.0.len(),
                    "deadlock detected; failing one waiter's request to break it"
                );
                self.wait_queues.refuse(&victim, &Arc::new(cycle));
            }
        }
    }

    /// Returns whether a quorum stores the lease with which `member` blocks another waiter.
    async fn still_holds_lease(&self, member: &DeadlockParticipant) -> bool {
        let Ok(leases) = self.leases_with_values(&member.holds.name).await else { return false };
        leases.iter().any(|(_, stored)| member.claims(stored))
    }
}
