//! Keeps log filters that use old module paths working.

/// A table that maps the current path of each moved module to its paths in earlier releases. Only
/// modules that write log messages are listed.
pub(crate) const MOVED_TARGETS: &[(&str, &[&str])] = &[
    ("redlockd::commands::preflight", &["redlockd::preflight"]),
    ("redlockd::commands::proxy_process", &["redlockd::commands::process"]),
    ("redlockd::proxy", &["redlockd::run", "redlockd::proxy"]),
    ("redlockd::server::admin", &["redlockd::admin"]),
    ("redlockd::server::grpc::server", &["redlockd::grpc::server"]),
    ("redlockd::server::transport", &["redlockd::transport"]),
    ("redlockd::telemetry::audit::writer", &["redlockd::audit::writer"]),
    ("redlockd::telemetry::otlp::export", &["redlockd::otlp::sender"]),
    ("redlockd_cluster::coordinator::node_observer", &["redlockd::coordinator::observer"]),
    (
        "redlockd_cluster::coordinator::node_recovery",
        &["redlockd::coordinator::seating", "redlockd::coordinator::buckets"],
    ),
    (
        "redlockd_cluster::coordinator::token::designated_counter",
        &["redlockd::coordinator::token::designated", "redlockd::coordinator::fence"],
    ),
    ("redlockd_cluster::coordinator::wait_reports", &["redlockd::coordinator::waits"]),
    ("redlockd_cluster::coordinator::release_notifications", &["redlockd::coordinator::wake"]),
    ("redlockd_cluster::groups::migration_driver", &["redlockd::groups::moves"]),
    ("redlockd_cluster::groups::prefix_migration", &["redlockd::groups::moves"]),
    ("redlockd_cluster::node::data_loss_detection", &["redlockd::node::monitor"]),
    ("redlockd_cluster::tls::nodes", &["redlockd::tls::nodes"]),
    ("redlockd_cluster::tls::server", &["redlockd::tls::server"]),
];
