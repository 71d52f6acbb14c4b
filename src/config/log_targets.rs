//! Keeps log filters that use old module paths working.

/// A table that maps the current path of each moved module to its paths in earlier releases. Only
/// modules that write log messages are listed.
pub(crate) const MOVED_TARGETS: &[(&str, &[&str])] = &[
    ("redlockd::commands::preflight", &["redlockd::preflight"]),
    ("redlockd::commands::proxy_process", &["redlockd::commands::process"]),
    ("redlockd::proxy", &["redlockd::run", "redlockd::proxy"]),
    ("redlockd_api::access", &["redlockd::access"]),
    ("redlockd_api::access::file", &["redlockd::access::file"]),
    ("redlockd_api::session::revoke", &["redlockd::session::revoke"]),
    (
        "redlockd_api::telemetry::audit::writer",
        &["redlockd::telemetry::audit::writer", "redlockd::audit::writer"],
    ),
    (
        "redlockd_api::telemetry::otlp::export",
        &["redlockd::telemetry::otlp::export", "redlockd::otlp::sender"],
    ),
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
    (
        "redlockd_cluster::node::connect::accepted_passwords",
        &["redlockd_cluster::node::accepted_passwords", "redlockd_cluster::node::socket"],
    ),
    (
        "redlockd_cluster::node::pipeline::data_loss_detection",
        &["redlockd_cluster::node::data_loss_detection", "redlockd::node::monitor"],
    ),
    ("redlockd_cluster::tls::nodes", &["redlockd::tls::nodes"]),
    ("redlockd_cluster::tls::server", &["redlockd::tls::server"]),
    ("redlockd_server::admin", &["redlockd::server::admin", "redlockd::admin"]),
    (
        "redlockd_server::grpc::server",
        &["redlockd::server::grpc::server", "redlockd::grpc::server"],
    ),
    ("redlockd_server::transport", &["redlockd::server::transport", "redlockd::transport"]),
];
