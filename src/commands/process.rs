//! A proxy as a process: its ports, its log, its signals and its open files.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Registry, reload};

use super::{UNAVAILABLE, runtime};
use crate::config::{Config, Layers, LogFormat};
use crate::dev::{self, Cluster};
use crate::out::{self, Told};
use crate::{preflight, proxy};

/// Each client and each node takes one. Where there is no hard limit, a table for all that there could be would be large.
const MOST_FILES: u64 = 1 << 20;

/// Reads again what people wrote.
type Reread = Box<dyn Fn() -> Layers + Send + Sync>;

/// A proxy that is about to be one of this system's processes.
pub(super) struct Process {
    config: Config,
    layers: Layers,
    reread: Option<Reread>,
    filter: reload::Handle<Targets, Registry>,
}

impl Process {
    /// Begins to log. Without `reread` a hangup ends it: it belongs to its terminal.
    pub fn new(config: Config, layers: Layers, reread: Option<Reread>) -> Self {
        let (filter, handle) = reload::Layer::new(filter(&config));
        // As on no-color.org: set to anything, it asks for none.
        let in_colour = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty());
        let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(in_colour);
        let registry = tracing_subscriber::registry().with(filter);
        match config.log.format {
            LogFormat::Text => registry.with(lines).init(),
            LogFormat::Json => registry.with(lines.json().flatten_event(true)).init(),
        }
        Self { config, layers, reread, filter: handle }
    }

    /// Serves until SIGTERM or SIGINT; a second one ends it at once.
    pub fn serve(self, cluster: Option<Cluster>) -> ExitCode {
        raise_file_limit();
        let runtime = runtime(1);
        let result = runtime.block_on(self.run(cluster));
        // The servers of `dev` live in a task, and end with it.
        drop(runtime);
        match result {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                out::note(error);
                ExitCode::from(UNAVAILABLE)
            }
        }
    }

    async fn run(self, cluster: Option<Cluster>) -> Result<(), proxy::StartError> {
        // Before anything else: a signal that comes at once is heard too.
        let signals = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()].map(signal);
        let config = self.config.clone();
        let grpc = bind(config.listen, "listen").await?;
        let http = bind(config.metrics_listen, "metrics_listen").await?;
        let addresses = (grpc.local_addr()?, http.local_addr()?);
        let shutdown = CancellationToken::new();
        let reload = Arc::new(Notify::new());
        tokio::spawn(self.heed(signals, shutdown.clone(), reload.clone()));
        let (ready, is_ready) = tokio::sync::oneshot::channel();
        match cluster {
            None => {
                preflight::must_be_safe(&config).await?;
                announce(addresses, &config);
            }
            // People paste the next command as soon as they read it.
            Some(cluster) => {
                let config = config.clone();
                tokio::spawn(dev::watch(cluster, shutdown.clone()));
                tokio::spawn(async move {
                    if is_ready.await.is_ok() {
                        announce(addresses, &config);
                        say(out::lines(&format!("try: redlockd acquire orders/42 --ttl 10s --server http://{}", addresses.0)));
                    }
                });
            }
        }
        proxy::serve(config, grpc, http, shutdown, reload, ready).await
    }

    async fn heed(mut self, signals: [std::io::Result<Signal>; 3], shutdown: CancellationToken, reload: Arc<Notify>) {
        let [Ok(mut terminate), Ok(mut interrupt), Ok(mut hangup)] = signals else {
            return error!("signals can not be handled; end this process with SIGKILL");
        };
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                _ = hangup.recv() => if self.reread.is_some() {
                    self.read_again();
                    reload.notify_one();
                    continue;
                },
            }
            if shutdown.is_cancelled() {
                std::process::exit(1);
            }
            shutdown.cancel();
        }
    }

    /// The log's level changes at once. Passwords and certificates are read for each new connection anyway.
    fn read_again(&mut self) {
        let Some(layers) = self.reread.as_ref().map(|reread| reread()) else { return };
        match layers.resolve() {
            Err(errors) => {
                errors
                    .iter()
                    .for_each(|why| error!(%why, "the configuration can not be read again; the one from before stays"));
            }
            Ok(config) => {
                // Fails only if nothing is logged any more.
                let _ = self.filter.reload(filter(&config));
                info!("the configuration was read again");
                let others: Vec<&str> = layers.changed(&self.layers).filter(|path| *path != "log.level").collect();
                if !others.is_empty() {
                    warn!("changed, and in force after a restart only: {}", others.join(", "));
                }
            }
        }
    }
}

fn filter(config: &Config) -> Targets {
    // fred logs every connection it loses; ours say which node and what follows.
    config.log.filter().with_target("fred", tracing::Level::ERROR)
}

/// Shells and service managers give a process few, and let it have more.
fn raise_file_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // One that is refused leaves what there is.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(MOST_FILES)), hard);
    }
}

async fn bind(address: SocketAddr, key: &str) -> Result<TcpListener, proxy::StartError> {
    TcpListener::bind(address).await.map_err(|error| {
        let flag = key.replace('_', "-");
        format!("{key} = {address}: {error}. Is another redlockd running? Choose another address with --{flag}; port 0 picks a free one").into()
    })
}

/// It may be unread: the proxy serves all the same.
fn say(told: Result<Told, String>) {
    if let Err(error) = told {
        warn!(%error, "what is printed at the start could not be");
    }
}

fn announce((grpc, http): (SocketAddr, SocketAddr), config: &Config) {
    let line = format!("listening on {grpc} (gRPC) and {http} (/metrics, /livez, /readyz)");
    say(match config.log.format {
        LogFormat::Text => out::lines(&line),
        LogFormat::Json => out::objects([json!({ "message": line, "grpc": grpc.to_string(), "http": http.to_string() })]),
    });
    if !grpc.ip().is_loopback() && !config.access.is_in_force() {
        warn!(address = %grpc, "every caller that reaches this address can take and see every lock: without access.file there is no authentication");
    }
}
