//! The `redlockd dev` command, which starts local Redis servers and a proxy in front of them.

use std::process::ExitCode;

use redlockd_cli::output;
use redlockd_engine::membership::FencingCounterKind;

use super::proxy_process::ProxyProcess;
use super::{UNAVAILABLE, output_exit_code, report_config_errors};
use crate::commands::args::DevArgs;
use crate::config::Origin;
use crate::dev::{self, Server};

/// Runs `redlockd dev`: starts local Redis servers and a proxy, and serves until shutdown.
///
/// Call this from the main thread: the servers are killed when the thread that started them exits.
pub fn run(args: &DevArgs) -> ExitCode {
    // Validate the configuration with placeholder URLs first, so that a bad flag starts no servers.
    let mut layers = args.layers();
    let designated = layers
        .value("fencing.counter")
        .is_none_or(|kind| !kind.eq_ignore_ascii_case(FencingCounterKind::Quorum.as_str()));
    layers.set("nodes.urls", "redis://localhost".to_owned(), Origin::Dev);
    if designated {
        layers.set("fencing.url", "redis://localhost".to_owned(), Origin::Dev);
    }
    if let Err(errors) = layers.resolve() {
        return report_config_errors(&errors);
    }
    let cluster = match dev::start(args.nodes, designated, args.redis_server.as_deref()) {
        Ok(cluster) => cluster,
        Err(error) => {
            output::note(format_args!("dev: {error}"));
            return ExitCode::from(UNAVAILABLE);
        }
    };
    let mut layers = args.layers();
    layers.set_default("nodes.bootstrap", "now".to_owned(), Origin::Dev);
    // There is no load balancer to wait for.
    layers.set_default("drain_delay", "0s".to_owned(), Origin::Dev);
    // Keep the startup summary readable: each node logs several lines at the info level.
    layers.set_default("log.level", "warn".to_owned(), Origin::Dev);
    let urls: Vec<String> = cluster.nodes.iter().map(Server::url).collect();
    layers.set("nodes.urls", urls.join(","), Origin::Dev);
    if let Some(fence) = &cluster.fence {
        layers.set("fencing.url", fence.url(), Origin::Dev);
    }
    match layers.resolve() {
        Err(errors) => report_config_errors(&errors),
        Ok(config) => {
            let nodes = cluster
                .nodes
                .iter()
                .map(|node| format!("node {} pid {}", node.address(), node.pid()));
            let fence = cluster
                .fence
                .iter()
                .map(|fence| format!("fence {} pid {}", fence.address(), fence.pid()));
            output_exit_code(output::lines(&nodes.chain(fence).collect::<Vec<_>>().join("\n")));
            ProxyProcess::new(config, layers, None).serve(Some(cluster))
        }
    }
}
