//! Backward-compatible aliases that keep the old names of renamed items working.
//!
//! Each such module re-exports the module of the same name from here.

pub(crate) mod commands {
    pub use crate::commands::man_and_completions as manual;
}

pub(crate) mod config {
    pub use crate::config::{
        FrontEndConfig as Faces, ServerTlsFiles as ServerFiles, WaitQueueLimits as LineBounds,
    };
}

/// The entry points that take a `Config`, and so use the defaults of the settings that it lacks.
pub(crate) mod proxy {
    use std::sync::Arc;

    use redlockd_cluster::groups::NodeGroupRouter;
    use redlockd_cluster::metrics::Registry;
    use tokio::net::TcpListener;
    use tokio::sync::{Notify, oneshot};
    use tokio::task::JoinSet;
    use tokio_util::sync::CancellationToken;

    use crate::config::{Config, ProxyConfig};
    use crate::proxy::{StartError, run_configured, serve_configured, start_configured};

    #[deprecated(note = "this ignores several settings; use `run_configured` and a `ProxyConfig`")]
    pub async fn run(
        config: Config,
        grpc: TcpListener,
        http: TcpListener,
        shutdown: CancellationToken,
    ) -> Result<(), StartError> {
        run_configured(ProxyConfig::with_defaults(config), grpc, http, shutdown).await
    }

    #[deprecated(
        note = "this ignores several settings; use `serve_configured` and a `ProxyConfig`"
    )]
    pub async fn serve(
        config: Config,
        grpc: TcpListener,
        http: TcpListener,
        shutdown: CancellationToken,
        reload: Arc<Notify>,
        ready: oneshot::Sender<()>,
    ) -> Result<(), StartError> {
        let config = ProxyConfig::with_defaults(config);
        serve_configured(config, grpc, http, shutdown, reload, ready).await
    }

    #[deprecated(
        note = "this ignores several settings; use `start_configured` and a `ProxyConfig`"
    )]
    pub fn start(
        config: &Config,
        registry: &Registry,
        background: &mut JoinSet<()>,
    ) -> Result<Arc<NodeGroupRouter>, StartError> {
        start_configured(&ProxyConfig::with_defaults(config.clone()), registry, background)
    }
}
