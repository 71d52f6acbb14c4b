//! The `redlockd dev` command, which starts local Redis servers and a proxy in front of them.

use std::process::ExitCode;

use redlockd_cli::output;
use redlockd_engine::membership::FencingCounterKind;

use super::proxy_process::ProxyProcess;
use super::{UNAVAILABLE, USAGE, output_exit_code, report_config_errors};
use crate::commands::args::DevArgs;
use crate::config::{Layers, Origin, ProxyConfig};
use crate::dev::redis_cluster::RedisCluster;
use crate::dev::{self, Cluster, DevError, Server};

/// Runs `redlockd dev`: starts local Redis servers and a proxy, and serves until shutdown.
///
/// Call this from the main thread: the servers are killed when the thread that started them exits.
pub fn run(args: &DevArgs) -> ExitCode {
    // Validate the configuration with placeholder URLs first, so that a bad flag starts no servers.
    let mut layers = args.layers();
    let quorum = FencingCounterKind::Quorum.as_str();
    let designated = layers
        .value("fencing.counter")
        .map_or(!args.cluster, |kind| !kind.eq_ignore_ascii_case(quorum));
    if designated && args.cluster {
        output::note("dev: --cluster requires fencing.counter = quorum; change or remove that key");
        return ExitCode::from(USAGE);
    }

    let placeholder = if args.cluster { "redis+cluster://localhost" } else { "redis://localhost" };
    layers.set("nodes.urls", placeholder.to_owned(), Origin::Dev);
    if designated {
        layers.set("fencing.url", placeholder.to_owned(), Origin::Dev);
    }
    if let Err(errors) = ProxyConfig::resolve(&layers) {
        return report_config_errors(&errors);
    }

    let (cluster, urls) = match start_servers(args, designated) {
        Ok(started) => started,
        Err(error) => {
            output::note(format_args!("dev: {error}"));
            return ExitCode::from(UNAVAILABLE);
        }
    };

    let layers = layers_with_servers(args, &cluster, &urls);
    match ProxyConfig::resolve(&layers) {
        Err(errors) => report_config_errors(&errors),
        Ok(config) => {
            // The proxy serves even if nobody reads the list.
            let _ = output_exit_code(output::lines(&server_list(args, &cluster, &urls)));
            ProxyProcess::new(config, layers, None).serve(Some(cluster))
        }
    }
}

/// Returns the configuration with the started servers and the defaults for development.
///
/// `dev_default` in `args.rs` must list each of these defaults.
fn layers_with_servers(args: &DevArgs, cluster: &Cluster, urls: &str) -> Layers {
    let mut layers = args.layers();
    layers.set_default("nodes.bootstrap", "now".to_owned(), Origin::Dev);
    // There is no load balancer to wait for.
    layers.set_default("drain_delay", "0s".to_owned(), Origin::Dev);
    // Keep the startup summary readable: each node logs several lines at the info level.
    layers.set_default("log.level", "warn".to_owned(), Origin::Dev);
    // In a container, even the developer's own commands come from another address. An access file
    // that is being tried out stays enforced.
    if layers.value("access.file").is_none_or(|file| file.is_empty()) {
        layers.set_default("access.enforce", "false".to_owned(), Origin::Dev);
    }

    layers.set("nodes.urls", urls.to_owned(), Origin::Dev);
    if let Some(fence) = &cluster.fence {
        layers.set("fencing.url", fence.url(), Origin::Dev);
    }
    layers
}

/// Returns one line for each started server, and one for the URL of a Redis Cluster.
fn server_list(args: &DevArgs, cluster: &Cluster, urls: &str) -> String {
    let role = if args.cluster { "member" } else { "node" };
    let mut lines = Vec::from_iter(cluster.nodes.iter().map(|node| server_line(role, node)));

    if let Some(counter) = &cluster.fence {
        lines.push(server_line("fence", counter));
    }
    if args.cluster {
        lines.push(format!("cluster {urls}"));
    }
    lines.join("\n")
}

fn server_line(role: &str, server: &Server) -> String {
    format!("{role} {} pid {}", server.address(), server.pid())
}

/// Starts the Redis servers, and returns them with the value for `nodes.urls`.
fn start_servers(args: &DevArgs, designated: bool) -> Result<(Cluster, String), DevError> {
    let program = args.redis_server.as_deref();
    if args.cluster {
        let cluster = RedisCluster::start(program, 3, 1, |_| Vec::new())?;
        let url = cluster.url();
        return Ok((cluster.into_servers(), url));
    }

    let servers = dev::start(args.nodes, designated, program)?;
    let urls: Vec<String> = servers.nodes.iter().map(Server::url).collect();
    Ok((servers, urls.join(",")))
}
