//! The metrics of one Redis server.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Label, counter, gauge, histogram};

/// The metric handles of one Redis server.
#[derive(Clone)]
pub struct NodeMetrics {
    address: Arc<str>,
    batch_seconds: Histogram,
    connect_seconds: Histogram,
    batch_size: Histogram,
    errors: Vec<(&'static str, Counter)>,
    up: Gauge,
    standby: Gauge,
    restarts: Counter,
    quarantined: Vec<(&'static str, Gauge)>,
    votes_lost: Counter,
    holds_restored: Counter,
    resumptions: Counter,
    resumptions_after_use: Counter,
    evicted_keys: Counter,
    lossless_failovers: Counter,
    awaits_old_server: Gauge,
    replica_lost: Gauge,
    clock_offset: Gauge,
    clock_drift: Gauge,
    listening: Gauge,
    client_certificate: ValidityGauges,
    server_certificate: ValidityGauges,
}

/// The validity period of the certificate chain on one side of the connections to a server.
#[derive(Clone)]
struct ValidityGauges {
    start: Gauge,
    end: Gauge,
}

impl ValidityGauges {
    fn new(address: &str, side: &'static str) -> Self {
        let labels = node_labels_with(address, "side", side);
        Self {
            start: gauge!("redlock_node_certificate_start_seconds", labels.clone()),
            end: gauge!("redlock_node_certificate_end_seconds", labels),
        }
    }

    fn set(&self, start: Duration, end: Duration) {
        self.start.set(start.as_secs_f64());
        self.end.set(end.as_secs_f64());
    }
}

/// The values of the `reason` label of `redlock_node_quarantined`.
const NO_VOTE_REASONS: [&str; 7] =
    ["missing", "restarted", "clock", "suspect", "joining", "foreign", "out_named"];

/// The values of the `kind` label of `redlock_node_errors_total`.
pub(super) const NODE_ERRORS: [&str; 12] = [
    "timeout",
    "silent",
    "down",
    "connection_lost",
    "unfit",
    "no_vote",
    "suspended",
    "mailbox_full",
    "server_error",
    "not_awaited",
    "not_published",
    "connect",
];

fn node_labels(address: &str) -> Vec<Label> {
    vec![Label::new("node", address.to_owned())]
}

fn node_labels_with(address: &str, key: &'static str, value: &'static str) -> Vec<Label> {
    let mut labels = node_labels(address);
    labels.push(Label::from_static_parts(key, value));
    labels
}

fn duration_histogram(address: &str, operation: &'static str) -> Histogram {
    histogram!("redlock_node_request_duration_seconds", node_labels_with(address, "op", operation))
}

impl NodeMetrics {
    pub(super) fn new(address: &Arc<str>) -> Self {
        let errors = NODE_ERRORS.into_iter().map(|kind| {
            let labels = node_labels_with(address, "kind", kind);
            (kind, counter!("redlock_node_errors_total", labels))
        });
        let quarantined = NO_VOTE_REASONS.into_iter().map(|reason| {
            let labels = node_labels_with(address, "reason", reason);
            (reason, gauge!("redlock_node_quarantined", labels))
        });

        Self {
            address: address.clone(),
            batch_seconds: duration_histogram(address, "batch"),
            connect_seconds: duration_histogram(address, "connect"),
            batch_size: histogram!("redlock_node_batch_size", node_labels(address)),
            errors: errors.collect(),
            up: gauge!("redlock_node_up", node_labels(address)),
            standby: gauge!("redlock_node_standby", node_labels(address)),
            restarts: counter!("redlock_node_restarts_total", node_labels(address)),
            quarantined: quarantined.collect(),
            votes_lost: counter!("redlock_node_votes_lost_total", node_labels(address)),
            holds_restored: counter!("redlock_node_holds_restored_total", node_labels(address)),
            resumptions: counter!("redlock_node_resumptions_total", node_labels(address)),
            resumptions_after_use: counter!(
                "redlock_node_resumptions_after_use_total",
                node_labels(address)
            ),
            evicted_keys: counter!("redlock_node_evicted_keys_total", node_labels(address)),
            lossless_failovers: counter!(
                "redlock_node_lossless_failovers_total",
                node_labels(address)
            ),
            awaits_old_server: gauge!("redlock_node_awaiting_old_server", node_labels(address)),
            replica_lost: gauge!("redlock_node_replica_lost", node_labels(address)),
            clock_offset: gauge!("redlock_node_clock_offset_seconds", node_labels(address)),
            clock_drift: gauge!("redlock_node_clock_drift_ratio", node_labels(address)),
            listening: gauge!("redlock_node_listening", node_labels(address)),
            client_certificate: ValidityGauges::new(address, "client"),
            server_certificate: ValidityGauges::new(address, "server"),
        }
    }

    /// Returns the server's address, without credentials.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Records the number of operations and the duration of a completed call to this server.
    pub fn call(&self, operations: usize, took: Duration) {
        self.batch_seconds.record(took);
        self.batch_size.record(operations as f64);
    }

    /// Records how long it took to connect to the Redis server, and whether the server had
    /// restarted.
    ///
    /// The time includes reading the server's identity and settings.
    pub fn connected(&self, took: Duration, restarted: bool) {
        self.connect_seconds.record(took);
        self.restarts.increment(u64::from(restarted));
    }

    /// Counts an error of the given kind. Unknown kinds are ignored.
    pub fn error(&self, kind: &'static str) {
        if let Some((_, counter)) = self.errors.iter().find(|(known, _)| *known == kind) {
            counter.increment(1);
        }
    }

    /// Sets the reason why the node cannot vote, or clears it with `None`.
    pub fn no_vote(&self, reason: Option<&'static str>) {
        for (known, gauge) in &self.quarantined {
            gauge.set(f64::from(u8::from(Some(*known) == reason)));
        }
    }

    /// Counts a successful reply that was ignored because the node was not allowed to vote.
    pub fn vote_lost(&self) {
        self.votes_lost.increment(1);
    }

    /// Counts long holds (lock keys that outlive their lease) that were copied to the node at the
    /// end of its recovery from data loss.
    pub fn holds_restored(&self, holds: u64) {
        self.holds_restored.increment(holds);
    }

    /// Counts a resumption without a resync or a quarantine.
    pub fn resumed(&self) {
        self.resumptions.increment(1);
    }

    /// Counts a resumption of a node that may have lost locks.
    pub fn resumed_after_use(&self) {
        self.resumptions_after_use.increment(1);
    }

    /// Counts keys that the server has evicted.
    pub fn evicted(&self, keys: u64) {
        self.evicted_keys.increment(keys);
    }

    /// Counts a failover that lost no data.
    pub fn lossless_failover(&self) {
        self.lossless_failovers.increment(1);
    }

    /// Records whether the node waits for its previous server to stop.
    pub fn awaits_old_server(&self, is_waiting: bool) {
        self.awaits_old_server.set(u8::from(is_waiting));
    }

    /// Records whether the node has lost its replica.
    pub fn replica_lost(&self, is_lost: bool) {
        self.replica_lost.set(u8::from(is_lost));
    }

    /// Sets the gauges for the node's clock offset, in seconds, and clock drift, in seconds per
    /// second.
    ///
    /// Called before a scrape. `None` leaves a gauge unchanged.
    pub fn clock(&self, offset: Option<f64>, drift: Option<f64>) {
        if let Some(seconds) = offset {
            self.clock_offset.set(seconds);
        }
        if let Some(ratio) = drift {
            self.clock_drift.set(ratio);
        }
    }

    /// Sets the gauge that shows whether the proxy is subscribed to this node's lock release
    /// notifications.
    pub fn set_subscribed(&self, subscribed: bool) {
        self.listening.set(f64::from(u8::from(subscribed)));
    }

    /// Sets the validity period of the chain that the proxy presents, as Unix timestamps.
    pub fn client_certificate(&self, start: Duration, end: Duration) {
        self.client_certificate.set(start, end);
    }

    /// Sets the validity period of the server's chain, as Unix timestamps.
    pub fn server_certificate(&self, start: Duration, end: Duration) {
        self.server_certificate.set(start, end);
    }

    /// Sets the gauge that shows whether the node is a spare that the group does not need.
    pub fn spare(&self, is_spare: bool) {
        self.standby.set(u8::from(is_spare));
    }

    /// Sets the gauge that shows whether the Redis server is usable.
    pub fn up(&self, up: bool) {
        self.up.set(f64::from(u8::from(up)));
    }
}
