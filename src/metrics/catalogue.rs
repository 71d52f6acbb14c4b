//! Every metric with its unit and its meaning.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// Name, unit and meaning of every metric, as docs/metrics.md lists them.
pub const CATALOGUE: &[(&str, Kind, &str)] = &[
    ("redlock_requests_total", Kind::Counter, "Requests answered, by procedure and outcome."),
    ("redlock_attempts_total", Kind::Counter, "Tries to take a lock, by outcome; an Acquire that waits makes several."),
    ("redlock_acquire_duration_seconds", Kind::Seconds, "Time from the receipt of an Acquire to its answer, by outcome."),
    ("redlock_validity_left_ratio", Kind::Ratio, "Validity at the grant as a part of the TTL."),
    ("redlock_hold_duration_seconds", Kind::Seconds, "Time from grant to release, by the wall clocks of the proxies."),
    ("redlock_waiters", Kind::Gauge, "Callers that stand in line for a lock."),
    ("redlock_handovers_total", Kind::Counter, "Grants that came with the release of the holder before, in one round trip."),
    (
        "redlock_wakeups_total",
        Kind::Counter,
        "Looks of those at the head of a line, by cause: `released` here, `told` by another proxy, `listening` from now on, or a \
         `timer`: the holder's time was over, or nothing had been told for long.",
    ),
    (
        "redlock_hints_total",
        Kind::Counter,
        "Tries that were answered as contended from memory, within 20 ms of a look at the nodes.",
    ),
    (
        "redlock_deadlocks",
        Kind::Gauge,
        "Circles of callers who wait for each other, as far as callers of this proxy say what they hold while they wait.",
    ),
    ("redlock_watchers", Kind::Gauge, "Callers that watch locks."),
    ("redlock_sessions", Kind::Gauge, "Sessions that stand, those included that wait for their clients to come back."),
    ("redlock_session_leases", Kind::Gauge, "Leases that are renewed for sessions."),
    ("redlock_wait_duration_seconds", Kind::Seconds, "Time that callers with a wait spent on it, with or without success."),
    ("redlock_renewals_total", Kind::Counter, "Renewals and adoptions, by outcome."),
    (
        "redlock_leases_lost_total",
        Kind::Counter,
        "Leases found lost at a renewal, or that a session lost, by reason; `adopted`: it goes on elsewhere.",
    ),
    (
        "redlock_tls_handshakes_total",
        Kind::Counter,
        "TLS handshakes of callers, by outcome; `plaintext`: the port and the caller do not speak the same.",
    ),
    (
        "redlock_tls_certificate_end_seconds",
        Kind::Gauge,
        "When the proxy's certificate ends, or one that vouches for it: seconds since 1970; 0 without TLS.",
    ),
    (
        "redlock_access_refusals_total",
        Kind::Counter,
        "What callers asked for that the access file does not allow them; with `enforced=\"false\"` it was done all the same.",
    ),
    ("redlock_access_version", Kind::Gauge, "A number that differs where proxies have different access files; 0 without one."),
    (
        "redlock_audit_dropped_total",
        Kind::Counter,
        "Lines that are missing in the audit file, because the disk was full, or slower than they came.",
    ),
    (
        "redlock_spans_dropped_total",
        Kind::Counter,
        "Spans of traces that were not sent, because the collector was away, or slower than they came.",
    ),
    ("redlock_quorum_margin", Kind::Gauge, "Nodes that can vote beyond the quorum; below 0 nothing can be granted."),
    ("redlock_group_quorum_margin", Kind::Gauge, "The same of each group of nodes; the number above is the lowest of them."),
    ("redlock_tasks", Kind::Gauge, "Tasks that work on attempts and their clean-up."),
    ("redlock_inflight_requests", Kind::Gauge, "Requests that are being served."),
    ("redlock_fencing_tokens_total", Kind::Counter, "Fencing tokens handed out."),
    ("redlock_fencing_last_token", Kind::Gauge, "The highest fencing token that this proxy has handed out."),
    ("redlock_fencing_batch_size", Kind::Size, "Tokens fetched with one command."),
    (
        "redlock_fencing_blocks_total",
        Kind::Counter,
        "Blocks of a million numbers taken for the designated counter: one for each loss of its data. More: its name leads to two servers.",
    ),
    ("redlock_fencing_unavailable_total", Kind::Counter, "Attempts that got no token because the counter did not answer."),
    ("redlock_node_request_duration_seconds", Kind::Seconds, "Round trips to a node, by kind."),
    ("redlock_node_batch_size", Kind::Size, "Operations in one call to a node."),
    ("redlock_node_errors_total", Kind::Counter, "Operations, calls and connections that failed, by kind."),
    ("redlock_node_up", Kind::Gauge, "1 if the node is connected, answering and fit to vote."),
    (
        "redlock_node_quarantined",
        Kind::Gauge,
        "1 if the votes of a node do not count, by reason: it may have forgotten locks, or its clock was set.",
    ),
    (
        "redlock_node_votes_lost_total",
        Kind::Counter,
        "Yes votes that did not count, because of the node's marker or its clock.",
    ),
    ("redlock_node_clock_offset_seconds", Kind::Gauge, "How far a node's wall clock is ahead of the proxy's."),
    (
        "redlock_node_clock_drift_ratio",
        Kind::Gauge,
        "How much faster than the proxy's clock a node's has run of late; 0.001 is a millisecond a second.",
    ),
    (
        "redlock_node_listening",
        Kind::Gauge,
        "1 while the proxy listens to a node for releases through other proxies, which it does only while it has waiters.",
    ),
    ("redlock_node_restarts_total", Kind::Counter, "Times that a node came back as another process."),
    ("redlock_build_info", Kind::Gauge, "Always 1; the version is its label."),
];

/// What kind of metric, and its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A number that only rises.
    Counter,
    /// A number.
    Gauge,
    /// A histogram of seconds.
    Seconds,
    /// A histogram of parts of one.
    Ratio,
    /// A histogram of counts.
    Size,
}

pub(super) fn describe() {
    for (name, kind, help) in CATALOGUE {
        match kind {
            Kind::Counter => describe_counter!(*name, *help),
            Kind::Gauge => describe_gauge!(*name, *help),
            Kind::Seconds => describe_histogram!(*name, Unit::Seconds, *help),
            Kind::Ratio | Kind::Size => describe_histogram!(*name, *help),
        }
    }
}
