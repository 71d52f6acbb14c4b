//! Detects data loss on a connected Redis server, caused by a failover or by key eviction.
//!
//! A connection belongs to one server process and one replication ID. On a server that can fail
//! over or evict keys, every round trip ends with the `INFO` sections that would reveal it, so no
//! reply from after the loss counts. On other servers, the proxy requests those sections at short
//! intervals. See `docs/design/protocol/membership.md`, "Detecting data loss".

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use redlock_types::text;
use redlockd_engine::membership::ReplicationInfo;
use redlockd_engine::mutant;
use redlockd_engine::nodes::membership_record::ANONYMOUS;
use tracing::warn;

use crate::node::reserved_keys::{EVICTIONS_KEY, HOLD_INDEX_KEY, IDENTITY_KEY, RECORD_KEY};
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::wire::scripts::eviction_script;
use crate::node::wire::server_info::{field, first_text, parse_replication};
use crate::node::{ConnectionError, ServerInfo};

/// The Redis key that stores a copy of the server's statistics, so that a later `CONFIG RESETSTAT`
/// can be detected.
const STATISTICS_KEY: &str = "redlockd:evictions:statistics";

/// The number of commands that [`DataLossDetector::write_statistics_reads`] encodes.
pub(super) const STATISTICS_READS: usize = 3;

/// The failover and eviction detection state of one Redis address. All connections to that address
/// share it.
#[derive(Debug, Default)]
pub struct SharedDataLossState {
    /// The address, for logs.
    label: String,
    checks_eviction: bool,
    /// Whether the server at this address might fail over to a replica.
    ///
    /// Set permanently once it has reported a replica or refused `CONFIG`.
    may_fail_over: AtomicBool,
}

impl SharedDataLossState {
    /// Creates the state of the address `label`. Without `checks_eviction`, evictions are ignored.
    pub fn new(label: String, checks_eviction: bool) -> Arc<Self> {
        Arc::new(Self { label, checks_eviction, may_fail_over: AtomicBool::new(false) })
    }
}

/// The failover and eviction detector of one connection.
#[derive(Debug, Default)]
pub(in crate::node) struct DataLossDetector {
    endpoint: Arc<SharedDataLossState>,
    pub run_id: OnceLock<Arc<str>>,
    /// The Redis replication ID (`master_replid`) first seen on this connection. Empty if the
    /// server reports none.
    pub replid: OnceLock<Arc<str>>,
    may_evict: AtomicBool,
    /// Whether evictions are only logged. The stored baseline then stays unchanged.
    tolerates_evictions: AtomicBool,
    /// Whether the next call must read every `INFO` section that can reveal data loss.
    is_check_requested: AtomicBool,
    evictions: Mutex<EvictedKeyCounts>,
    invalidations: AtomicU64,
}

/// The readings of a server's `evicted_keys` statistic, used to detect new evictions.
#[derive(Debug, Default)]
struct EvictedKeyCounts {
    latest: Option<u64>,
    /// The baseline for `evicted_keys`. A higher count means that the server has evicted more keys.
    accounted: Option<u64>,
    /// The latest `total_commands_processed`. A lower value means that the statistics were reset.
    commands: u64,
    /// Whether the eviction check script has run on this connection.
    ///
    /// Cleared when the server's statistics are reset.
    has_baseline: bool,
    /// Whether Redis might evict `EVICTIONS_KEY` itself.
    ///
    /// This is possible under an `allkeys` eviction policy.
    may_lose_baseline: bool,
    /// The number of tolerated evictions on this connection when they were last logged.
    logged: u64,
}

impl DataLossDetector {
    pub(in crate::node) fn new(endpoint: Arc<SharedDataLossState>) -> Self {
        Self { endpoint, ..Self::default() }
    }

    fn evictions(&self) -> MutexGuard<'_, EvictedKeyCounts> {
        self.evictions.lock()
    }

    /// Remembers the server's `run_id` and replication ID, so that a later restart or failover on
    /// this connection can be detected.
    pub(in crate::node) fn on_probe(&self, probe: &ServerInfo) {
        self.run_id.get_or_init(|| probe.run_id.clone());
        self.replid.get_or_init(|| probe.replication.replid.clone());
        // Managed services refuse CONFIG, and some of them hide their replicas.
        self.note_replication(&probe.replication, probe.settings.append_only.is_none());
    }

    fn note_replication(&self, replication: &ReplicationInfo, suspects_replica: bool) {
        let may_fail_over = replication.has_others || replication.was_replica || suspects_replica;
        if may_fail_over
            && !self.endpoint.may_fail_over.swap(true, Ordering::Relaxed)
            && replication.replid.is_empty()
        {
            warn!(
                node = self.endpoint.label,
                "the Redis server reports no replication ID (master_replid), so a failover may go undetected"
            );
        }
    }

    pub(super) fn is_anonymous(&self) -> bool {
        self.run_id.get().is_some_and(|run_id| **run_id == *ANONYMOUS)
    }

    pub(super) fn lacks_replication_id(&self) -> bool {
        self.replid.get().is_some_and(|replid| replid.is_empty())
    }

    pub(in crate::node) fn evicted_keys(&self) -> Option<u64> {
        self.evictions().latest
    }

    pub(in crate::node) fn has_eviction_baseline(&self) -> bool {
        self.evictions().has_baseline
    }

    pub(in crate::node) fn tolerate_evictions(&self, is_tolerated: bool) {
        self.tolerates_evictions.store(is_tolerated, Ordering::Relaxed);
    }

    fn tolerates_evictions(&self) -> bool {
        self.tolerates_evictions.load(Ordering::Relaxed)
    }

    pub(super) fn request_check(&self) {
        self.is_check_requested.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_check_request(&self) -> bool {
        self.is_check_requested.swap(false, Ordering::Relaxed)
    }

    /// Returns the `INFO` sections needed to detect a failover or evicted keys.
    ///
    /// They are requested after a round trip.
    pub(super) fn sections(&self, is_check_requested: bool) -> &'static [&'static str] {
        // An anonymous server votes only under `resume`, and its tokens come from its clock.
        if self.is_anonymous() {
            return &[];
        }

        let mut may_fail_over =
            is_check_requested || self.endpoint.may_fail_over.load(Ordering::Relaxed);
        if mutant!("no-batch-replication-check") {
            may_fail_over = false;
        }

        let may_evict = (is_check_requested && self.endpoint.checks_eviction)
            || self.may_evict.load(Ordering::Relaxed);
        let mut counts_evictions = may_evict && !self.tolerates_evictions();
        if mutant!("no-batch-eviction-check") {
            counts_evictions = false;
        }

        match (may_fail_over, counts_evictions) {
            (false, false) => &[],
            (true, false) => &["replication"],
            (false, true) => &["stats"],
            (true, true) => &["replication", "stats"],
        }
    }

    /// Checks the reply to one `INFO <section>` command for signs of a failover or evicted keys.
    ///
    /// The section is one of [`sections`](Self::sections).
    pub(super) fn on_section(&self, answer: RespReply) -> Result<(), ConnectionError> {
        match answer {
            Ok(RespValue::Bytes(info)) => match str::from_utf8(&info) {
                // The strict conversion is much faster.
                Ok(info) => self.on_info(info),
                Err(_) => self.on_info(&String::from_utf8_lossy(&info)),
            },
            Ok(_) => Err(ConnectionError::Server(
                "the Redis server's reply to INFO is not a string".into(),
            )),
            Err(error) => Err(ConnectionError::Server(resp::format_error(&error))),
        }
    }

    /// Checks an `INFO` reply for signs of data loss. Fails if the server has become a replica, or
    /// if its replication ID or `run_id` has changed.
    pub(in crate::node) fn on_info(&self, info: &str) -> Result<(), ConnectionError> {
        if let Some(role) = field(info, "role") {
            if role != "master" {
                return Err(ConnectionError::Closed(
                    "the Redis server has become a replica".into(),
                ));
            }

            let replication = parse_replication(info);
            // A server keeps its backlog for a while after its last replica has disconnected.
            self.note_replication(&replication, field(info, "repl_backlog_active") == Some("1"));
            if *self.replid.get_or_init(|| replication.replid.clone()) != replication.replid {
                return Err(ConnectionError::Closed(
                    "the Redis server's replication ID has changed, for example in a failover"
                        .into(),
                ));
            }
        }

        if let Some(current) = field(info, "run_id")
            && let Some(probed) = self.run_id.get()
            && *text::visible(current) != **probed
            && **probed != *ANONYMOUS
        {
            return Err(ConnectionError::Closed(
                "the server's run_id has changed, so the connection now reaches a different Redis process".into(),
            ));
        }

        self.note_evictions(info);
        Ok(())
    }

    fn note_evictions(&self, info: &str) {
        let Some(count) = field(info, "evicted_keys").and_then(|count| count.parse().ok()) else {
            return;
        };
        let mut evictions = self.evictions();
        evictions.latest = Some(count);
        if !self.endpoint.checks_eviction {
            return;
        }

        let commands = field(info, "total_commands_processed")
            .and_then(|count| count.parse().ok())
            .unwrap_or_default();
        if commands < evictions.commands {
            // The statistics were reset.
            evictions.has_baseline = false;
        }
        evictions.commands = commands;

        let new_evictions = count.saturating_sub(*evictions.accounted.get_or_insert(count));
        // A full cache evicts constantly, so only each tenfold increase is logged.
        if self.tolerates_evictions() && new_evictions > evictions.logged.saturating_mul(10) {
            evictions.logged = new_evictions;
            warn!(
                node = self.endpoint.label,
                evicted_keys = count,
                "the Redis server has evicted keys; locking continues because nodes.on_data_loss \
                 is `resume`, and an evicted lock can be granted again"
            );
        }

        let policy = field(info, "maxmemory_policy");
        let can_evict = policy.is_some_and(|policy| policy != "noeviction")
            && field(info, "maxmemory") != Some("0");
        evictions.may_lose_baseline |=
            can_evict && policy.is_some_and(|policy| policy.starts_with("allkeys"));
        if (can_evict || new_evictions > 0) && !self.may_evict.swap(true, Ordering::Relaxed) {
            warn!(
                node = self.endpoint.label,
                policy,
                "the Redis server can evict keys, including locks; to prevent that, set \
                 maxmemory-policy to noeviction"
            );
        }
    }

    /// Returns whether the proxy must check the server for newly evicted keys before counting its
    /// replies as votes.
    pub(super) fn needs_eviction_check(&self) -> bool {
        if !self.endpoint.checks_eviction || self.tolerates_evictions() || self.is_anonymous() {
            return false;
        }
        let evictions = self.evictions();
        // A server that cannot evict now may have done so while no proxy was connected.
        let has_evicted = evictions.latest > Some(0);
        (self.may_evict.load(Ordering::Relaxed) || has_evicted)
            && (!evictions.has_baseline || evictions.latest != evictions.accounted)
    }

    /// Returns how many eviction checks on this connection might have found data loss.
    ///
    /// Such a check invalidates the node's membership record. If the count changes during a call,
    /// the record that the call has read is unreliable.
    pub(super) fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::Relaxed)
    }

    /// Encodes the [`STATISTICS_READS`] commands whose replies the eviction check needs if scripts
    /// may not run `INFO`.
    pub(super) fn write_statistics_reads(out: &mut Vec<u8>) {
        // In the other order, a concurrent check could store a later count, which looks like a reset.
        resp::write_command(out, &["MGET", STATISTICS_KEY]);
        resp::write_command(out, &["INFO", "stats"]);
        resp::write_command(out, &["INFO", "commandstats"]);
    }

    /// Encodes the eviction check. `statistics` is empty, or has the replies to
    /// [`Self::write_statistics_reads`].
    pub(super) fn write_eviction_check(&self, out: &mut Vec<u8>, statistics: &[RespReply]) {
        let evictions = self.evictions();
        let assumed = match evictions.accounted {
            Some(count) if !evictions.may_lose_baseline => count.to_string(),
            _ => "0".to_owned(),
        };
        let run_id = self.run_id.get().map_or("", |run_id| run_id);

        let mut words = vec!["EVAL", eviction_script(), "5"];
        words.extend([RECORD_KEY, EVICTIONS_KEY, STATISTICS_KEY, IDENTITY_KEY, HOLD_INDEX_KEY]);
        words.extend([run_id, &assumed]);
        words.extend(statistics.iter().map(|reply| reply.as_ref().map_or("", first_text)));
        resp::write_command(out, &words);
    }

    /// Processes the reply of the Lua script that checks for evicted keys.
    pub(super) fn on_eviction_check(&self, answer: RespReply) -> Result<(), ConnectionError> {
        let RespValue::List(reply) =
            answer.map_err(|error| ConnectionError::Server(resp::format_error(&error)))?
        else {
            return Err(malformed_eviction_reply());
        };
        let [RespValue::Integer(count @ 0..), RespValue::Integer(invalidated)] = reply[..] else {
            return Err(malformed_eviction_reply());
        };

        if invalidated == 1 {
            warn!(
                node = self.endpoint.label,
                evicted_keys = count,
                "the Redis server has evicted keys or reset its statistics, and may have lost locks; it cannot vote until \
                 it has recovered"
            );
        }

        let count = Some(count.unsigned_abs());
        let mut evictions = self.evictions();
        let has_changed = evictions.accounted != count;
        evictions.latest = count;
        evictions.accounted = count;
        evictions.has_baseline = true;
        if has_changed || invalidated == 1 {
            self.invalidations.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

fn malformed_eviction_reply() -> ConnectionError {
    ConnectionError::Server(
        "the Lua script that checks for evicted keys returned a malformed reply".into(),
    )
}
