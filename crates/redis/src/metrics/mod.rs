//! Prometheus metrics: the registry, histogram buckets, and one typed method per event.
//!
//! Handles are resolved once, so recording an event is an atomic update. Lock names are never used
//! as labels, except for the prefixes that the operator has configured.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::formatting::sanitize_label_value;
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use parking_lot::Mutex;

mod catalogue;
mod labels;
mod lease_ages;
mod node;
mod prefixes;

use catalogue::describe;
pub use catalogue::{CATALOGUE, MetricKind};
use labels::can_end_with;
pub use labels::{
    AttemptOutcome, LossReason, RenewalOutcome, RequestOutcome, Rpc, TlsHandshakeOutcome, WakeCause,
};
use lease_ages::LeaseAges;
pub use node::NodeMetrics;
pub use prefixes::{MAX_PREFIXES, PrefixMetrics, PrefixSet};

const SECONDS: [f64; 16] = [
    0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.25, 0.5, 1.0,
    2.5, 10.0,
];
const LONG_SECONDS: [f64; 12] =
    [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 3600.0];

/// The longest time that the histogram of lock hold times records.
///
/// The grant time comes from the client's lock ID and cannot be verified. An edited ID or an unset
/// clock would otherwise add decades to the histogram's sum.
const MAX_RECORDED_HOLD: Duration = Duration::from_hours(30 * 24);
const RATIO: [f64; 9] = [0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.98, 0.99, 1.0];
const SIZES: [f64; 10] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0];

/// The Prometheus registry of one proxy. It renders the events recorded through [`Metrics`].
pub struct Registry {
    recorder: PrometheusRecorder,
    handle: PrometheusHandle,
    process: metrics_process::Collector,
    /// The `node` labels whose series are rendered, or `None` for all.
    node_labels: Mutex<Option<Vec<String>>>,
    prefixes: Arc<PrefixMetrics>,
    lease_ages: Arc<LeaseAges>,
}

impl Registry {
    /// Creates an empty registry with the histogram buckets configured.
    pub fn new() -> Result<Self, BuildError> {
        Self::with_prefixes(&[])
    }

    /// Creates a registry that also has series for each of up to [`MAX_PREFIXES`] name prefixes.
    pub fn with_prefixes(names: &[Arc<str>]) -> Result<Self, BuildError> {
        let buckets: [(&str, &[f64]); 5] = [
            ("redlock_hold_duration_seconds", &LONG_SECONDS),
            ("redlock_wait_duration_seconds", &LONG_SECONDS),
            ("redlock_validity_left_ratio", &RATIO),
            ("redlock_node_batch_size", &SIZES),
            ("redlock_fencing_batch_size", &SIZES),
        ];
        let mut builder = PrometheusBuilder::new().set_buckets(&SECONDS)?;
        for (name, bounds) in buckets {
            builder = builder.set_buckets_for_metric(Matcher::Full(name.to_owned()), bounds)?;
        }

        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        let (lease_ages, prefixes) = metrics::with_local_recorder(&recorder, || {
            let prefixes = Arc::new(PrefixMetrics::new(names));
            (Arc::new(LeaseAges::new(names, prefixes.clone())), prefixes)
        });
        let registry = Self {
            recorder,
            handle,
            process: metrics_process::Collector::default(),
            node_labels: Mutex::default(),
            prefixes,
            lease_ages,
        };
        registry.with_recorder(|| {
            registry.process.describe();
            describe();
        });
        Ok(registry)
    }

    fn with_recorder<T>(&self, work: impl FnOnce() -> T) -> T {
        metrics::with_local_recorder(&self.recorder, work)
    }

    /// Registers the metrics of a proxy that uses a single group of Redis nodes.
    ///
    /// `nodes` are the addresses of the lock nodes, and `fence` is the address of the counter
    /// server, which issues fencing tokens. They must not contain credentials.
    pub fn metrics(&self, nodes: &[Arc<str>], fence: Option<&Arc<str>>) -> Metrics {
        self.metrics_with_groups(nodes, fence, &[])
    }

    /// Registers the metrics like [`Self::metrics`], and also the gauges of each node group in
    /// `groups`.
    pub fn metrics_with_groups(
        &self,
        nodes: &[Arc<str>],
        fence: Option<&Arc<str>>,
        groups: &[Arc<str>],
    ) -> Metrics {
        self.with_recorder(|| Metrics::new(self, nodes, fence, groups))
    }

    /// Adds to the counters of `identity`. This publishes its name on `/metrics`.
    pub fn count_identity_requests(&self, identity: &str, requests: u64, rejections: u64) {
        self.with_recorder(|| {
            let labels = [("identity", identity.to_owned())];
            counter!("redlock_identity_requests_total", &labels).increment(requests);
            counter!("redlock_identity_rejections_total", &labels).increment(rejections);
        });
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        self.with_recorder(|| self.process.collect());
        let text = self.handle.render();

        let Some(labels) = &*self.node_labels.lock() else { return text };
        text.split_inclusive('\n')
            .filter(|line| {
                !line.contains("{node=\"") || labels.iter().any(|label| line.contains(label))
            })
            .collect()
    }

    /// Hides the series of all Redis servers but those at `addresses`, so that a removed server
    /// raises no alert. The Prometheus recorder cannot delete a series.
    pub fn show_only_servers(&self, addresses: impl Iterator<Item = String>) {
        let labels =
            addresses.map(|address| format!("{{node=\"{}\"", sanitize_label_value(&address)));
        *self.node_labels.lock() = Some(labels.collect());
    }

    /// Moves histogram samples into their buckets. Call this at least once a second to bound memory
    /// use.
    pub fn upkeep(&self) {
        self.handle.run_upkeep();
    }
}

fn per_label<L: Copy, T>(all: &[(L, &'static str)], make: impl Fn(&'static str) -> T) -> Vec<T> {
    all.iter().map(|(_, label)| make(label)).collect()
}

/// Registers a series for each outcome of `rpc`. The result is indexed by [`RequestOutcome`].
fn per_outcome<T>(rpc: Rpc, make: impl Fn(&'static str) -> T) -> Vec<Option<T>> {
    let mut series = Vec::new();
    for &(outcome, label) in RequestOutcome::ALL {
        series.push(if can_end_with(rpc, outcome) { Some(make(label)) } else { None });
    }
    series
}

fn gauge_per_group(name: &'static str, groups: &[Arc<str>]) -> Vec<(Arc<str>, Gauge)> {
    groups.iter().map(|group| (group.clone(), gauge!(name, "group" => group.to_string()))).collect()
}

/// One node group's contribution to a gauge that is summed over all groups.
struct GaugeContribution {
    total: Gauge,
    contribution: AtomicI64,
}

impl GaugeContribution {
    fn new(all: Gauge) -> Self {
        Self { total: all, contribution: AtomicI64::new(0) }
    }

    /// Sets this node group's share of the gauge, and updates the sum over all groups.
    fn set(&self, count: usize) {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        let previous = self.contribution.swap(count, Ordering::Relaxed);
        self.total.increment((count - previous) as f64);
    }
}

/// The handles through which a proxy records its metrics.
pub struct Metrics {
    requests: Vec<Vec<Option<Counter>>>,
    acquire_seconds: Vec<Option<Histogram>>,
    attempts: Vec<Counter>,
    validity_left: Histogram,
    hold_seconds: Histogram,
    wait_seconds: Histogram,
    waiters: Gauge,
    wait_retries: Counter,
    waits_given_up: Counter,
    handovers: Counter,
    wakeups: Vec<Counter>,
    hints: Counter,
    batch_splits: Counter,
    watchers: GaugeContribution,
    sessions: Gauge,
    session_leases: Gauge,
    deadlocks: GaugeContribution,
    renewals: Vec<Counter>,
    leases_lost: Vec<Counter>,
    handshakes: Vec<Counter>,
    connections_refused: Counter,
    access_refusals: [Counter; 2],
    access_version: Gauge,
    access_rejected: Gauge,
    tls_rejected: Gauge,
    config_rejected: Gauge,
    audit_dropped: Counter,
    log_lines_dropped: Counter,
    spans_dropped: Counter,
    certificate_start: Gauge,
    certificate_expiry: Gauge,
    quorum_margin: Gauge,
    margins: Vec<(Arc<str>, Gauge)>,
    group_nodes: Vec<(Arc<str>, Gauge)>,
    hold_index_entries: Vec<(Arc<str>, Gauge)>,
    tasks: GaugeContribution,
    inflight: Gauge,
    tokens: Counter,
    last_token: Gauge,
    token_batch: Histogram,
    blocks: Counter,
    tokens_unavailable: Counter,
    nodes: Vec<NodeMetrics>,
    fence: Option<NodeMetrics>,
    prefixes: Arc<PrefixMetrics>,
    lease_ages: Arc<LeaseAges>,
}

impl Metrics {
    fn new(
        registry: &Registry,
        nodes: &[Arc<str>],
        fence: Option<&Arc<str>>,
        groups: &[Arc<str>],
    ) -> Self {
        gauge!("redlock_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);

        let mut requests = Vec::new();
        for &(rpc, rpc_label) in Rpc::ALL {
            requests.push(per_outcome(
                rpc,
                |label| counter!("redlock_requests_total", "rpc" => rpc_label, "outcome" => label),
            ));
        }

        Self {
            requests,
            acquire_seconds: per_outcome(
                Rpc::Acquire,
                |label| histogram!("redlock_acquire_duration_seconds", "outcome" => label),
            ),
            attempts: per_label(
                AttemptOutcome::ALL,
                |label| counter!("redlock_attempts_total", "outcome" => label),
            ),
            validity_left: histogram!("redlock_validity_left_ratio"),
            hold_seconds: histogram!("redlock_hold_duration_seconds"),
            wait_seconds: histogram!("redlock_wait_duration_seconds"),
            waiters: gauge!("redlock_waiters"),
            waits_given_up: counter!("redlock_waits_given_up_total"),
            wait_retries: counter!("redlock_wait_retries_total"),
            handovers: counter!("redlock_handovers_total"),
            wakeups: per_label(
                WakeCause::ALL,
                |label| counter!("redlock_wakeups_total", "cause" => label),
            ),
            hints: counter!("redlock_hints_total"),
            batch_splits: counter!("redlock_batch_splits_total"),
            watchers: GaugeContribution::new(gauge!("redlock_watchers")),
            sessions: gauge!("redlock_sessions"),
            session_leases: gauge!("redlock_session_leases"),
            deadlocks: GaugeContribution::new(gauge!("redlock_deadlocks")),
            renewals: per_label(
                RenewalOutcome::ALL,
                |label| counter!("redlock_renewals_total", "outcome" => label),
            ),
            leases_lost: per_label(
                LossReason::ALL,
                |label| counter!("redlock_leases_lost_total", "reason" => label),
            ),
            handshakes: per_label(
                TlsHandshakeOutcome::ALL,
                |label| counter!("redlock_tls_handshakes_total", "outcome" => label),
            ),
            connections_refused: counter!("redlock_connections_refused_total"),
            access_refusals: ["false", "true"]
                .map(|enforced| counter!("redlock_access_refusals_total", "enforced" => enforced)),
            access_version: gauge!("redlock_access_version"),
            access_rejected: gauge!("redlock_file_rejected", "file" => "access"),
            tls_rejected: gauge!("redlock_file_rejected", "file" => "tls"),
            config_rejected: gauge!("redlock_file_rejected", "file" => "config"),
            audit_dropped: counter!("redlock_audit_dropped_total"),
            log_lines_dropped: counter!("redlock_log_lines_dropped_total"),
            spans_dropped: counter!("redlock_spans_dropped_total"),
            certificate_start: gauge!("redlock_tls_certificate_start_seconds"),
            certificate_expiry: gauge!("redlock_tls_certificate_end_seconds"),
            quorum_margin: gauge!("redlock_quorum_margin"),
            margins: gauge_per_group("redlock_group_quorum_margin", groups),
            group_nodes: gauge_per_group("redlock_group_nodes", groups),
            hold_index_entries: gauge_per_group("redlock_group_hold_index_entries", groups),
            tasks: GaugeContribution::new(gauge!("redlock_tasks")),
            inflight: gauge!("redlock_inflight_requests"),
            tokens: counter!("redlock_fencing_tokens_total"),
            last_token: gauge!("redlock_fencing_last_token"),
            token_batch: histogram!("redlock_fencing_batch_size"),
            blocks: counter!("redlock_fencing_blocks_total"),
            tokens_unavailable: counter!("redlock_fencing_unavailable_total"),
            nodes: nodes.iter().map(NodeMetrics::new).collect(),
            fence: fence.map(NodeMetrics::new),
            prefixes: registry.prefixes.clone(),
            lease_ages: registry.lease_ages.clone(),
        }
    }

    /// Returns the series of the configured name prefixes, which all node groups share.
    pub fn prefixes(&self) -> &PrefixMetrics {
        &self.prefixes
    }

    /// Returns the ages of the oldest leases, which all node groups share.
    pub fn lease_ages(&self) -> &LeaseAges {
        &self.lease_ages
    }

    /// Records a completed request, and its duration if it is an Acquire.
    pub fn request(&self, rpc: Rpc, outcome: RequestOutcome, took: Duration) {
        if let Some(counter) = &self.requests[rpc as usize][outcome as usize] {
            counter.increment(1);
        }
        if rpc == Rpc::Acquire
            && let Some(histogram) = &self.acquire_seconds[outcome as usize]
        {
            histogram.record(took);
        }
    }

    /// Records the outcome of one attempt to acquire a lock.
    pub fn attempt(&self, outcome: AttemptOutcome) {
        self.attempts[outcome as usize].increment(1);
    }

    /// Records the remaining validity of a new lease as a fraction of its TTL.
    pub fn granted(&self, validity: Duration, ttl: Duration) {
        self.validity_left.record(validity.as_secs_f64() / ttl.as_secs_f64());
    }

    /// Records how long a released lease was held, unless the time is implausibly long.
    pub fn released(&self, held: Duration) {
        if held <= MAX_RECORDED_HOLD {
            self.hold_seconds.record(held);
        }
    }

    /// Records that a client has started to wait for a lock.
    pub fn wait_begins(&self) {
        self.waiters.increment(1.0);
    }

    /// Counts a released lock that was passed directly to the next waiter.
    pub fn handed_over(&self) {
        self.handovers.increment(1);
    }

    /// Counts a wake-up of the first waiter in a queue.
    pub fn woken(&self, cause: WakeCause) {
        self.wakeups[cause as usize].increment(1);
    }

    /// Counts an Acquire request that was refused without contacting Redis, because its lock was
    /// just found to be held.
    pub fn hint(&self) {
        self.hints.increment(1);
    }

    /// Counts a CallBatch request that its client must split by node group.
    pub fn count_batch_split(&self) {
        self.batch_splits.increment(1);
    }

    /// Sets the number of clients that watch locks in this node group.
    pub fn watchers(&self, count: usize) {
        self.watchers.set(count);
    }

    /// Sets the number of open sessions.
    pub fn sessions(&self, count: usize) {
        self.sessions.set(count as f64);
    }

    /// Adjusts the gauge of leases that the proxy renews on behalf of sessions. `more` may be
    /// negative.
    pub fn session_leases(&self, more: i64) {
        self.session_leases.increment(more as f64);
    }

    /// Sets the number of deadlock cycles detected in this node group.
    pub fn deadlocks(&self, count: usize) {
        self.deadlocks.set(count);
    }

    /// Records that a client has stopped waiting for a lock, whether or not it acquired the lock.
    pub fn wait_ends(&self, waited: Duration) {
        self.waiters.decrement(1.0);
        self.wait_seconds.record(waited);
    }

    /// Records that a client has left a wait queue, and will continue its wait.
    pub fn wait_pauses(&self) {
        self.waiters.decrement(1.0);
    }

    /// Counts a client that timed out or cancelled while it waited for a lock.
    pub fn wait_given_up(&self) {
        self.waits_given_up.increment(1);
    }

    /// Counts an attempt in which a waiter found its lock still held.
    pub fn wait_retry(&self) {
        self.wait_retries.increment(1);
    }

    /// Sets the gauge that shows whether the last reload rejected the configuration file.
    pub fn config_rejected(&self, is_rejected: bool) {
        self.config_rejected.set(u8::from(is_rejected));
    }

    /// Records the outcome of a lease renewal.
    pub fn renewal(&self, outcome: RenewalOutcome) {
        self.renewals[outcome as usize].increment(1);
    }

    /// Counts a lost lease.
    pub fn lease_lost(&self, reason: LossReason) {
        self.leases_lost[reason as usize].increment(1);
    }

    /// Records the outcome of a client's TLS handshake.
    pub fn handshake(&self, outcome: TlsHandshakeOutcome) {
        self.handshakes[outcome as usize].increment(1);
    }

    /// Counts a client connection that was closed at the connection limit.
    pub fn connection_refused(&self) {
        self.connections_refused.increment(1);
    }

    /// Counts a request that the access control rules do not permit. `is_enforced` is false if the
    /// request was served anyway.
    pub fn access_refused(&self, is_enforced: bool) {
        self.access_refusals[usize::from(is_enforced)].increment(1);
    }

    /// Sets the expiry time of the proxy's TLS certificate. `at` is a Unix timestamp.
    pub fn certificate_expiry(&self, at: Duration) {
        self.certificate_expiry.set(at.as_secs_f64());
    }

    /// Sets the start of the validity of the certificate that expires first in the proxy's chain.
    /// `at` is a Unix timestamp.
    pub fn certificate_start(&self, at: Duration) {
        self.certificate_start.set(at.as_secs_f64());
    }

    /// Counts audit log entries that could not be written.
    pub fn audit_dropped(&self, lines: u64) {
        self.audit_dropped.increment(lines);
    }

    /// Sets the number of log lines that this process has dropped since its start.
    pub fn log_lines_dropped(&self, total: u64) {
        self.log_lines_dropped.absolute(total);
    }

    /// Counts trace spans that could not be exported.
    pub fn spans_dropped(&self, spans: u64) {
        self.spans_dropped.increment(spans);
    }

    /// Sets the gauge that holds the fingerprint of the loaded access control file.
    pub fn access_version(&self, version: u32) {
        self.access_version.set(f64::from(version));
    }

    /// Sets the gauges that show whether the last reload rejected the access control file
    /// (`access`) or the TLS files (`tls`).
    pub fn files_rejected(&self, access: bool, tls: bool) {
        self.access_rejected.set(u8::from(access));
        self.tls_rejected.set(u8::from(tls));
    }

    /// Sets the number of lock nodes in the node list of `group`.
    pub fn group_nodes(&self, group: &str, nodes: usize) {
        for (name, gauge) in &self.group_nodes {
            if **name == *group {
                gauge.set(nodes as f64);
            }
        }
    }

    /// Sets the number of entries in the largest hold index of the nodes of `group`.
    pub fn hold_index_entries(&self, group: &str, entries: usize) {
        if let Some((_, gauge)) = self.hold_index_entries.iter().find(|(name, _)| **name == *group)
        {
            gauge.set(entries as f64);
        }
    }

    /// Increments the number of in-flight requests.
    pub fn request_begins(&self) {
        self.inflight.increment(1.0);
    }

    /// Decrements the number of in-flight requests.
    pub fn request_ends(&self) {
        self.inflight.decrement(1.0);
    }

    /// Records that `count` fencing tokens were fetched from Redis together. `last` is the highest
    /// of them.
    pub fn tokens(&self, count: usize, last: u64) {
        self.tokens.increment(count as u64);
        self.last_token.set(last as f64);
        self.token_batch.record(count as f64);
    }

    /// Counts one reservation of a token block, which is a range of a million fencing tokens.
    pub fn block(&self) {
        self.blocks.increment(1);
    }

    /// Counts acquire attempts that got no fencing token.
    pub fn tokens_unavailable(&self, count: usize) {
        self.tokens_unavailable.increment(count as u64);
    }

    /// Sets the gauge of background tasks that are acquiring a lock or cleaning up after an
    /// attempt.
    ///
    /// `count` covers only this node group.
    pub fn tasks(&self, count: usize) {
        self.tasks.set(count);
    }

    /// Sets the gauges that show how many more voting nodes each node group has than its quorum
    /// needs.
    ///
    /// There is one gauge per group, and one for the minimum over all groups. A negative margin
    /// means that the group has no quorum.
    pub fn margins<'a>(&self, groups: impl Iterator<Item = (&'a str, i64)>) {
        let mut least = i64::MAX;
        for (group, margin) in groups {
            least = least.min(margin);
            if let Some((_, gauge)) = self.margins.iter().find(|(name, _)| **name == *group) {
                gauge.set(margin as f64);
            }
        }
        self.quorum_margin.set(least as f64);
    }

    /// Returns the metric handles of the lock node at `index`.
    pub fn node(&self, index: usize) -> NodeMetrics {
        self.nodes[index].clone()
    }

    /// Returns the metric handles of the counter server, if there is one.
    pub fn fence(&self) -> Option<NodeMetrics> {
        self.fence.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_has_help_and_every_histogram_has_buckets() {
        let registry = Registry::with_prefixes(&["orders/".into()]).unwrap();
        registry.count_identity_requests("ci", 2, 1);
        let metrics = registry.metrics_with_groups(
            &["n1:1".into()],
            Some(&"f:1".into()),
            &["default".into()],
        );
        metrics.request(Rpc::Acquire, RequestOutcome::Granted, Duration::from_millis(2));
        metrics.granted(Duration::from_secs(9), Duration::from_secs(10));
        metrics.released(Duration::from_secs(1));
        metrics.wait_begins();
        metrics.wait_ends(Duration::from_secs(1));
        metrics.tokens(3, 17);
        metrics.node(0).call(3, Duration::from_micros(300));
        let text = registry.render();
        for (name, kind, help) in CATALOGUE {
            assert!(
                text.contains(&format!("# HELP {name} {help}")),
                "{name} has no help text in\n{text}"
            );
            if matches!(kind, MetricKind::Seconds | MetricKind::Ratio | MetricKind::Size) {
                assert!(text.contains(&format!("{name}_bucket")), "{name} is a summary");
            }
        }
        assert!(
            text.contains("redlock_requests_total{rpc=\"Acquire\",outcome=\"granted\"} 1"),
            "{text}"
        );
        assert!(text.contains("process_resident_memory_bytes"));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn every_process_metric_is_rendered_with_its_help() {
        let text = Registry::new().unwrap().render();
        for prefix in ["process_", "# HELP process_"] {
            assert_eq!(text.lines().filter(|line| line.starts_with(prefix)).count(), 8, "{text}");
        }
    }

    #[test]
    fn a_million_names_add_no_series() {
        let registry = Registry::with_prefixes(&["1".into(), "12".into()]).unwrap();
        let metrics = registry.metrics(&[], None);
        let lines = registry.render().lines().count();

        for name in 0..1_000_000 {
            let prefixes = metrics.prefixes().matching([name.to_string().as_str()].into_iter());
            metrics.prefixes().count_acquire(prefixes, RequestOutcome::Granted);
        }

        let text = registry.render();
        assert_eq!(text.lines().count(), lines);
        assert!(text.contains("{prefix=\"1\",outcome=\"granted\"} 111111\n"), "{text}");
        assert!(text.contains("{prefix=\"12\",outcome=\"granted\"} 11111\n"), "{text}");
    }

    #[test]
    fn short_waits_add_up_to_seconds() {
        let registry = Registry::with_prefixes(&["a/".into(), "b/".into()]).unwrap();
        let metrics = registry.metrics(&[], None);
        for _ in 0..25 {
            metrics.prefixes().add_wait("a/1", Duration::from_millis(100));
        }

        let text = registry.render();
        assert!(text.contains("redlock_prefix_wait_seconds_total{prefix=\"a/\"} 2\n"), "{text}");
        assert!(text.contains("redlock_prefix_wait_seconds_total{prefix=\"b/\"} 0\n"), "{text}");
    }

    #[test]
    fn implausible_hold_times_are_ignored() {
        let registry = Registry::new().unwrap();
        let metrics = registry.metrics(&[], None);
        metrics.released(Duration::from_hours(23));
        metrics.released(Duration::from_hours(50 * 365 * 24));
        assert!(registry.render().contains("redlock_hold_duration_seconds_sum 82800\n"));
    }

    #[test]
    fn every_error_that_a_node_can_report_has_a_series() {
        use redlockd_engine::voting::reply::NodeErrorKind;
        let text = || "x".into();
        for kind in [
            NodeErrorKind::Timeout(Duration::ZERO),
            NodeErrorKind::Silent,
            NodeErrorKind::Down(text()),
            NodeErrorKind::ConnectionLost(text()),
            NodeErrorKind::Unfit(text()),
            NodeErrorKind::NoVote(redlockd_engine::membership::VoteStatus::Unverified),
            NodeErrorKind::Suspended,
            NodeErrorKind::QueueFull,
            NodeErrorKind::ServerError(text()),
            NodeErrorKind::NotAwaited,
        ] {
            assert!(node::NODE_ERRORS.contains(&kind.label()), "{kind:?}");
        }
    }
}
