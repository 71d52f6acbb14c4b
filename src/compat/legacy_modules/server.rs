//! Re-exports that keep the old import paths of the server's top-level modules working.
//!
//! Their code is now in other crates or directories.

pub use crate::compat::first_release::check;
pub use crate::proxy as run;

pub mod admin {
    pub use crate::compat::first_release::admin::*;
    pub use crate::server::admin::{AdminService as Admin, serve};
}

pub mod args {
    pub use crate::commands::args::{
        BootstrapArgs, CanArgs, CheckArgs, Cli, Command, CompletionsArgs, DevArgs, ManArgs,
        ServeArgs, TokenArgs,
    };
}

pub mod audit {
    pub use crate::telemetry::audit::{
        AuditEntry as Line, AuditFields as Facts, AuditLog as Audit,
    };
}

pub mod contract {
    pub use crate::server::proto_descriptors::DESCRIPTOR_POOL as CONTRACT;
}

pub mod files {
    pub use crate::proxy::reload::{
        audit_proxy_event as tell, audit_shutdown as tell_of_the_end,
        certificate_expiry_warning as ends_soon, check_token_transport as may_take_tokens,
        load_rules as rules, run_reloader as read_again,
    };
}

pub mod groups {
    pub use redlockd_cluster::groups::{
        MultiGroupWatch as Watching, NodeGroup as Group, NodeGroupRouter as Groups,
        WorkerConnections as Shard,
    };
    pub mod moves {
        pub use redlockd_cluster::groups::prefix_migration::MigrationStartError as NotMoved;
    }
}

pub mod markup {
    pub use crate::server::html_builder::{Attributes, HtmlBuilder as Markup};
}

pub mod metrics {
    pub use redlockd_cluster::metrics::{
        AttemptOutcome, CATALOGUE, LossReason, MetricKind as Kind, Metrics, NodeMetrics, Registry,
        RenewalOutcome, RequestOutcome as Outcome, Rpc, TlsHandshakeOutcome as Handshake,
        WakeCause,
    };
}

pub mod otlp {
    pub use crate::telemetry::otlp::Tracer as Traces;
}

pub mod out {
    pub use redlockd_cli::output::{WriteOutcome as Told, lines, note, objects, written};
}

pub mod page {
    pub use crate::server::status_page::StatusPages as Pages;
    pub mod visit {
        pub use crate::server::status_page::auth::{credentials, wants_json};
    }
}

pub mod people {
    pub mod overview {
        pub use redlockd_format::counts::{count, lock_count_summary as extent, number};
    }
    pub mod span {
        pub use redlockd_format::duration::{
            format_duration as span, format_proto_duration as lasts, from_proto as of,
        };
    }
    pub mod verdict {
        pub use redlockd_format::health::{
            HealthLevel as Mood, HealthSummary as Verdict, summarize_health as verdict, word,
        };
    }
}

pub mod preflight {
    pub use crate::commands::preflight::{Format, Report, must_be_safe};
}

pub mod seldom {
    pub use crate::telemetry::log_throttle::LogThrottle as Seldom;
}

pub mod tls {
    pub use redlockd_cluster::tls::TlsError;
    pub mod nodes {
        pub use redlockd_cluster::tls::nodes::{NodeTls as Tls, TlsFiles};
    }
    pub mod server {
        pub use redlockd_cluster::tls::server::{
            AlpnProtocols as Speaks, ServerTls, ServerTlsFiles as ServerFiles,
            subject_names as names,
        };
    }
}

pub mod trace {
    pub use redlockd_cluster::trace::{SpanRecorder as Recorder, Trace, TraceSpan as Part};
}

pub mod transport {
    pub use crate::server::transport::{
        ClientStream as Stream, ConnectionAcceptor as Door, UnixSocketListener as Socket,
    };
}
