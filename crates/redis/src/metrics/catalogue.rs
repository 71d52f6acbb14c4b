//! The name, type and help text of every metric.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// The name, type and help text of every metric. `docs/metrics.md` must list the same help texts.
pub const CATALOGUE: &[(&str, MetricKind, &str)] = &[
    ("redlock_requests_total", MetricKind::Counter, "Completed requests, by RPC and outcome."),
    (
        "redlock_attempts_total",
        MetricKind::Counter,
        "Attempts to acquire a lock, by outcome. A request can make several, even without a wait.",
    ),
    (
        "redlock_acquire_duration_seconds",
        MetricKind::Seconds,
        "Time from receiving an Acquire request to responding, by outcome.",
    ),
    (
        "redlock_validity_left_ratio",
        MetricKind::Ratio,
        "Remaining validity of a lease when it is granted, as a fraction of its TTL.",
    ),
    (
        "redlock_hold_duration_seconds",
        MetricKind::Seconds,
        "Time from the grant of a lease to its release, measured with the proxies' wall clocks. \
         Times above 30 days are ignored.",
    ),
    (
        "redlock_oldest_lease_age_seconds",
        MetricKind::Gauge,
        "Time since the grant of the oldest lease that is being renewed through this proxy. 0 if \
         there is none.",
    ),
    (
        "redlock_prefix_oldest_lease_age_seconds",
        MetricKind::Gauge,
        "Time since the grant of the oldest lease with this name prefix that is being renewed \
         through this proxy. 0 if there is none.",
    ),
    (
        "redlock_prefix_acquires_total",
        MetricKind::Counter,
        "Completed Acquire requests for locks with this name prefix, by outcome.",
    ),
    (
        "redlock_prefix_wait_seconds_total",
        MetricKind::Counter,
        "Time that clients spent waiting for locks with this name prefix, in whole seconds.",
    ),
    (
        "redlock_prefix_waiters",
        MetricKind::Gauge,
        "Clients currently waiting for a lock with this name prefix.",
    ),
    (
        "redlock_identity_requests_total",
        MetricKind::Counter,
        "Completed requests of an identity in the access file, including rejected ones.",
    ),
    (
        "redlock_identity_rejections_total",
        MetricKind::Counter,
        "Requests of an identity that failed with RESOURCE_EXHAUSTED.",
    ),
    ("redlock_waiters", MetricKind::Gauge, "Clients currently waiting for a lock."),
    (
        "redlock_handovers_total",
        MetricKind::Counter,
        "Locks handed directly from a releasing holder to a waiter, in one round trip.",
    ),
    (
        "redlock_wakeups_total",
        MetricKind::Counter,
        "Times that the first waiter for a lock was woken to try again, by cause: `released` (a \
         release at this proxy), `told` (a release at another proxy), `listening` (a pub/sub \
         subscription started or ended) or `timer` (lease expiry or periodic retry).",
    ),
    (
        "redlock_hints_total",
        MetricKind::Counter,
        "Non-waiting Acquire requests refused without contacting Redis, because an attempt in the \
         last 20 ms found the lock held.",
    ),
    (
        "redlock_batch_splits_total",
        MetricKind::Counter,
        "CallBatch requests rejected because their calls belong to several node groups.",
    ),
    (
        "redlock_deadlocks",
        MetricKind::Gauge,
        "Deadlock cycles currently detected. Only waiters that declare the locks they hold are \
         considered.",
    ),
    ("redlock_watchers", MetricKind::Gauge, "Clients currently watching locks."),
    (
        "redlock_sessions",
        MetricKind::Gauge,
        "Open sessions, including those waiting for their client to reconnect.",
    ),
    (
        "redlock_session_leases",
        MetricKind::Gauge,
        "Leases that the proxy currently renews on behalf of sessions.",
    ),
    (
        "redlock_wait_duration_seconds",
        MetricKind::Seconds,
        "Time that clients spent waiting for a lock, whether or not they acquired it.",
    ),
    (
        "redlock_waits_given_up_total",
        MetricKind::Counter,
        "Waits that ended without the lock, because the client timed out or cancelled.",
    ),
    (
        "redlock_wait_retries_total",
        MetricKind::Counter,
        "Acquire attempts in which a waiting client found the lock still held, not counting the \
         client's first attempt.",
    ),
    (
        "redlock_renewals_total",
        MetricKind::Counter,
        "Lease renewals, including moves of a lease to another session, by outcome.",
    ),
    (
        "redlock_leases_lost_total",
        MetricKind::Counter,
        "Leases that a session lost or that a renewal found to be lost, by reason. The reason \
         `adopted` means that the lease moved to another session and is still held. `too_late` \
         means that a renewal took longer than its TTL and than the lease's remaining time.",
    ),
    (
        "redlock_connections_refused_total",
        MetricKind::Counter,
        "Client connections closed because the proxy was at its connection limit.",
    ),
    (
        "redlock_tls_handshakes_total",
        MetricKind::Counter,
        "TLS handshakes with clients, by outcome. `plaintext` means that only one side of the \
         connection used TLS.",
    ),
    (
        "redlock_tls_certificate_end_seconds",
        MetricKind::Gauge,
        "Earliest expiry in the proxy's TLS certificate chain, as Unix time in seconds. 0 without \
         TLS.",
    ),
    (
        "redlock_tls_certificate_start_seconds",
        MetricKind::Gauge,
        "Start of the validity of the certificate that expires first in the proxy's TLS chain, \
         as Unix time in seconds. 0 without TLS.",
    ),
    (
        "redlock_node_certificate_end_seconds",
        MetricKind::Gauge,
        "Earliest expiry in the certificate chain of a Redis server (`server`), or in the one \
         that the proxy presents to it (`client`), as Unix time in seconds. 0 if there is none \
         or it is not verified.",
    ),
    (
        "redlock_node_certificate_start_seconds",
        MetricKind::Gauge,
        "Start of the validity of the certificate that expires first in that side's chain, as \
         Unix time in seconds.",
    ),
    (
        "redlock_access_refusals_total",
        MetricKind::Counter,
        "Requests that the access control rules do not permit. Those labelled `enforced=\"false\"` \
         were served anyway.",
    ),
    (
        "redlock_access_version",
        MetricKind::Gauge,
        "Fingerprint of the loaded access control file, for checking that all proxies use the same \
         one. 0 if there is no such file.",
    ),
    (
        "redlock_file_rejected",
        MetricKind::Gauge,
        "1 while the proxy rejects the configuration, access control or TLS files on disk, and \
         still uses their previous version.",
    ),
    (
        "redlock_log_lines_dropped_total",
        MetricKind::Counter,
        "Log lines dropped because standard error was blocked or failed.",
    ),
    (
        "redlock_audit_dropped_total",
        MetricKind::Counter,
        "Audit log entries dropped because the disk was full or too slow.",
    ),
    (
        "redlock_spans_dropped_total",
        MetricKind::Counter,
        "Trace spans dropped because the collector was unreachable or too slow.",
    ),
    (
        "redlock_quorum_margin",
        MetricKind::Gauge,
        "Number of voting nodes minus the quorum size, for the node group where this is lowest. \
         Below 0, that group cannot grant locks.",
    ),
    (
        "redlock_group_quorum_margin",
        MetricKind::Gauge,
        "Number of voting nodes minus the quorum size, for each group of Redis nodes.",
    ),
    (
        "redlock_group_nodes",
        MetricKind::Gauge,
        "Number of Redis nodes in the stored node list, for each group.",
    ),
    (
        "redlock_group_hold_index_entries",
        MetricKind::Gauge,
        "Entries in the largest hold index of the group's nodes, as of this proxy's last repair of \
         long holds.",
    ),
    (
        "redlock_tasks",
        MetricKind::Gauge,
        "Background tasks that are currently acquiring a lock or cleaning up after an attempt.",
    ),
    ("redlock_inflight_requests", MetricKind::Gauge, "Requests currently being served."),
    ("redlock_fencing_tokens_total", MetricKind::Counter, "Fencing tokens issued."),
    (
        "redlock_fencing_last_token",
        MetricKind::Gauge,
        "Most recent fencing token issued by this proxy.",
    ),
    (
        "redlock_fencing_batch_size",
        MetricKind::Size,
        "Number of fencing tokens fetched from Redis in one command.",
    ),
    (
        "redlock_fencing_blocks_total",
        MetricKind::Counter,
        "Ranges of one million fencing tokens reserved for the counter server. Expect one \
         per million tokens issued, and one each time that server loses its data. A higher rate \
         suggests that its hostname resolves to two servers.",
    ),
    (
        "redlock_fencing_unavailable_total",
        MetricKind::Counter,
        "Acquire attempts that got no fencing token because the counter server or a node failed.",
    ),
    (
        "redlock_node_request_duration_seconds",
        MetricKind::Seconds,
        "Time taken to run a batch of operations on a Redis node, or to connect to it.",
    ),
    (
        "redlock_node_batch_size",
        MetricKind::Size,
        "Number of operations in each batch sent to a Redis node.",
    ),
    (
        "redlock_node_errors_total",
        MetricKind::Counter,
        "Errors in communicating with a Redis node, by error kind.",
    ),
    (
        "redlock_node_up",
        MetricKind::Gauge,
        "1 if the Redis server is usable: it is connected, responds and accepts writes. A node \
         that stores locks must also be allowed to vote.",
    ),
    (
        "redlock_node_standby",
        MetricKind::Gauge,
        "1 if the node is a spare: it responds and is not in the node list, and the proxy has the \
         address of every node that is.",
    ),
    (
        "redlock_node_quarantined",
        MetricKind::Gauge,
        "1 while a node is excluded from voting. The `reason` label gives the cause, such as \
         possible data loss or a clock jump.",
    ),
    (
        "redlock_node_votes_lost_total",
        MetricKind::Counter,
        "Successful replies that were ignored because the node was not allowed to vote, for \
         example after data loss or a clock jump.",
    ),
    (
        "redlock_node_holds_restored_total",
        MetricKind::Counter,
        "Long holds that were copied to the node without a quorum, at the end of a quarantine.",
    ),
    (
        "redlock_node_resumptions_total",
        MetricKind::Counter,
        "Times that this proxy let the node vote without a resync or a quarantine.",
    ),
    (
        "redlock_node_resumptions_after_use_total",
        MetricKind::Counter,
        "Resumptions, by any proxy, of a node that is known to have been used, and so may have \
         lost locks.",
    ),
    (
        "redlock_node_evicted_keys_total",
        MetricKind::Counter,
        "Keys of any application that the node has evicted since this proxy first connected to it.",
    ),
    (
        "redlock_node_lossless_failovers_total",
        MetricKind::Counter,
        "Failovers of the node that this proxy proved to have lost no data.",
    ),
    (
        "redlock_node_awaiting_old_server",
        MetricKind::Gauge,
        "1 if the node's quarantine cannot start, because its old server may still grant locks.",
    ),
    (
        "redlock_node_replica_lost",
        MetricKind::Gauge,
        "1 if the node has lost its replica. Locking stops if that is true of every reachable node.",
    ),
    (
        "redlock_node_clock_offset_seconds",
        MetricKind::Gauge,
        "Offset of a node's wall clock from the proxy's. Positive if the node is ahead.",
    ),
    (
        "redlock_node_clock_drift_ratio",
        MetricKind::Gauge,
        "Recent drift of a node's clock relative to the proxy's. 0.001 means that it gains 1 ms \
         per second.",
    ),
    (
        "redlock_node_listening",
        MetricKind::Gauge,
        "1 while the proxy is subscribed to this node's notifications of locks released through \
         other proxies. The proxy subscribes only while it has waiters.",
    ),
    (
        "redlock_node_restarts_total",
        MetricKind::Counter,
        "Node restarts, detected by a changed run_id.",
    ),
    (
        "redlock_build_info",
        MetricKind::Gauge,
        "Always 1. The `version` label holds the redlockd version.",
    ),
];

/// The Prometheus type of a metric and, for a histogram, its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A monotonically increasing counter.
    Counter,
    /// A value that can rise and fall.
    Gauge,
    /// A histogram of durations in seconds.
    Seconds,
    /// A histogram of fractions between 0 and 1.
    Ratio,
    /// A histogram of batch sizes.
    Size,
}

pub(super) fn describe() {
    for (name, kind, help) in CATALOGUE {
        match kind {
            MetricKind::Counter => describe_counter!(*name, *help),
            MetricKind::Gauge => describe_gauge!(*name, *help),
            MetricKind::Seconds => describe_histogram!(*name, Unit::Seconds, *help),
            MetricKind::Ratio | MetricKind::Size => describe_histogram!(*name, *help),
        }
    }
}
