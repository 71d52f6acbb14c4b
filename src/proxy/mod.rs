//! Assembles and runs one proxy, from startup to graceful shutdown. The caller provides the TCP
//! listeners and the shutdown signal.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::client_activity::ClientActivity;
use redlockd_cluster::coordinator::node_observer::{NodeObserver, RequestMetricsObserver};
use redlockd_cluster::coordinator::node_recovery::NodeRecovery;
use redlockd_cluster::coordinator::token::block_allocator::TokenBlockAllocator;
use redlockd_cluster::coordinator::token::designated_counter::CounterServerClient;
use redlockd_cluster::coordinator::{Coordinator, CoordinatorSettings, FencingCounter};
use redlockd_cluster::groups::{NodeGroup, NodeGroupRouter, WorkerConnections};
use redlockd_cluster::metrics::{Metrics, NodeMetrics, Registry};
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::link::{LinkConfig, LinkObserver, NodeLink};
use redlockd_cluster::node::membership::{MembershipHandle, SharedMembershipState};
use redlockd_cluster::node::redis::RedisNode;
use redlockd_cluster::node::time_and_random::{Env, SystemEnv};
use redlockd_cluster::tls::server::{AlpnProtocols, ServerTls};
use redlockd_engine::preflight::PLAINTEXT_TOKENS;
use redlockd_engine::routing_table::DEFAULT_GROUP;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;
use tracing::{info, warn};

use crate::admission::AdmissionControl;
use crate::api::Api;
use crate::config::{Config, ExtraConfig, FrontEndConfig, OtelSampler, ServerTlsFiles, Tracing};
use crate::proto::batch_service_server::BatchServiceServer;
use crate::proto::hold_service_server::HoldServiceServer;
use crate::proto::lock_service_server::LockServiceServer;
use crate::proto::operator_service_server::OperatorServiceServer;
use crate::proto::recovery_service_server::RecoveryServiceServer;
use crate::proto::settings_service_server::SettingsServiceServer;
use crate::proxy::threads::ServerThreads;
use crate::server::admin::{self, AdminService};
use crate::server::grpc::cors::AllowedOrigins;
use crate::server::grpc::routes::GrpcRouter;
use crate::server::grpc::server::{self, Listeners};
use crate::server::grpc::service::GrpcService;
use crate::server::proto_descriptors::DESCRIPTOR_SETS;
use crate::server::status_page::StatusPages;
use crate::server::transport::{ConnectionAcceptor, UnixSocketListener};
use crate::telemetry::otlp::{SamplingRule, Tracer};

#[doc(hidden)]
pub mod reload;
mod threads;

/// How long a shutdown waits for the final responses to be sent and for client connections to
/// close.
const LINGER: Duration = Duration::from_millis(500);

/// Interval between runs of the proxy's periodic tasks, such as updating its gRPC health status.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(250);

/// An error that prevents the proxy from starting.
pub type StartError = Box<dyn std::error::Error + Send + Sync>;

/// Runs a proxy until `shutdown` is cancelled, then waits a limited time for in-flight requests.
pub async fn run(
    config: Config,
    grpc: TcpListener,
    http: TcpListener,
    shutdown: CancellationToken,
) -> Result<(), StartError> {
    serve(config, grpc, http, shutdown, Arc::default(), oneshot::channel().0).await
}

/// Runs a proxy like [`run`], with support for reloading certificates on demand and for reporting
/// readiness.
///
/// Notifying `reload` rereads the certificates and the access file and reopens a rotated audit log.
/// `ready` fires when the proxy can first grant locks.
pub async fn serve(
    config: Config,
    grpc: TcpListener,
    http: TcpListener,
    shutdown: CancellationToken,
    reload: Arc<Notify>,
    ready: oneshot::Sender<()>,
) -> Result<(), StartError> {
    serve_with((config, ExtraConfig::default()), grpc, http, shutdown, reload, ready).await
}

/// Runs a proxy like [`serve`], with the additional settings in `extra`.
pub(crate) async fn serve_with(
    (config, extra): (Config, ExtraConfig),
    grpc: TcpListener,
    http: TcpListener,
    shutdown: CancellationToken,
    reload: Arc<Notify>,
    ready: oneshot::Sender<()>,
) -> Result<(), StartError> {
    let registry = Arc::new(Registry::new()?);
    let mut background = JoinSet::new();
    let threads = ServerThreads::start(config.threads)?;
    let coordinator = start_on(threads.all(), (&config, extra), &registry, &mut background)?;
    let limits = &config.limits;
    let admission = AdmissionControl::new(
        limits.max_inflight,
        limits.waiters.in_all,
        coordinator.env().clone(),
        coordinator.metrics().clone(),
    );
    let host = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    coordinator.set_name(&format!("{host}:{}", grpc.local_addr()?.port()));
    let rules = reload::load_rules(&config, &coordinator)?;
    let traces = traces(&config.tracing, &coordinator)?;
    let api = Api::new(coordinator.clone(), admission, limits.ttl, rules.clone())
        .with_max_hold(extra.max_hold)
        .with_tracer(traces.clone());

    let pages = config.faces.page.then(|| status_pages(&config, &api, &coordinator, host));
    let protected = config.access.protect_metrics.then(|| rules.clone());
    let admin = AdminService::new(coordinator.clone(), registry.clone(), protected, pages);
    let front_ends = &config.faces;
    let [api_tls, admin_tls] = open_tls(front_ends)?;
    let acceptor = |tls, plaintext| {
        Arc::new(ConnectionAcceptor::new(
            tls,
            plaintext,
            coordinator.env().clone(),
            coordinator.metrics().clone(),
        ))
    };
    let socket = front_ends.socket.as_deref().map(UnixSocketListener::bind).transpose()?;
    let ports =
        Listeners { tcp: grpc, door: acceptor(api_tls.clone(), front_ends.plaintext), socket };
    background.spawn(admin::serve(http, acceptor(admin_tls.clone(), false), admin));
    reload::audit_proxy_event(&rules, "start", vec![("version", json!(env!("CARGO_PKG_VERSION")))]);
    let expiry_warning = api_tls.as_deref().and_then(reload::certificate_expiry_warning);
    expiry_warning.iter().for_each(|expiry_warning| warn!("{expiry_warning}"));
    background.spawn(reload::run_reloader(
        [api_tls, admin_tls],
        rules.clone(),
        reload,
        coordinator.clone(),
    ));
    let (health, health_service) = tonic_health::server::health_reporter();
    background.spawn(run_housekeeping(coordinator.clone(), registry, health.clone()));
    background.spawn(notify_when_ready(coordinator.clone(), ready));

    let service = GrpcService::new(api.clone());
    let others = other_services(&service, health_service)?;
    let ended = CancellationToken::new();
    let services = GrpcRouter::new(service, others)
        .with_cors_origins(AllowedOrigins::new(&front_ends.cors_origins));
    let mut server =
        tokio::spawn(server::serve(ports, services, threads.all().to_vec(), ended.clone()));
    tokio::select! {
        result = &mut server => return Ok(result?),
        () = shutdown.cancelled() => {}
    }
    coordinator.announce_shutdown();
    health.set_service_status("", ServingStatus::NotServing).await;
    health.set_not_serving::<LockServiceServer<GrpcService>>().await;
    info!(delay = ?config.drain_delay, "shutting down: still serving new requests until \
        drain_delay has passed");
    tokio::time::sleep(config.drain_delay).await;
    drain(&coordinator, &api, &ended, server, config.drain_timeout).await;
    reload::audit_shutdown(&rules).await;
    if let Some(traces) = traces {
        traces.shutdown().await;
    }
    Ok(())
}

/// Loads the certificates of the API listener and of the admin listener. `None` means no TLS.
fn open_tls(front_ends: &FrontEndConfig) -> Result<[Option<Arc<ServerTls>>; 2], StartError> {
    let tls = |files: Option<&ServerTlsFiles>, speaks| {
        files.map(|files| ServerTls::open(files.clone(), speaks)).transpose()
    };
    let api_tls = tls(front_ends.tls.as_ref(), AlpnProtocols::Both)?.map(Arc::new);
    let admin_tls =
        tls(front_ends.tls.as_ref().filter(|_| front_ends.metrics_tls), AlpnProtocols::Http1)?
            .map(Arc::new);
    Ok([api_tls, admin_tls])
}

/// Creates the status page service.
///
/// It accepts requests for the names in `page_hosts` and for `host`, this machine's host name.
fn status_pages(
    config: &Config,
    api: &Api,
    coordinator: &NodeGroupRouter,
    host: String,
) -> StatusPages {
    let is_encrypted = config.allow_unsafe.iter().any(|name| name == PLAINTEXT_TOKENS);
    let names = config.faces.page_hosts.iter().cloned().chain([host]);
    StatusPages::new(api.clone(), coordinator.env().clone(), names, is_encrypted)
}

/// Returns the routes of all gRPC services other than `LockService`.
fn other_services(
    service: &GrpcService,
    health_service: HealthServer<impl Health>,
) -> Result<Routes, StartError> {
    let reflection = |builder: tonic_reflection::server::Builder<'static>| {
        DESCRIPTOR_SETS
            .into_iter()
            .fold(builder, |builder, set| builder.register_encoded_file_descriptor_set(set))
    };
    Ok(Routes::new(OperatorServiceServer::new(service.clone()))
        .add_service(SettingsServiceServer::new(service.clone()))
        .add_service(RecoveryServiceServer::new(service.clone()))
        .add_service(HoldServiceServer::new(service.clone()))
        .add_service(BatchServiceServer::new(service.clone()))
        .add_service(health_service)
        .add_service(reflection(tonic_reflection::server::Builder::configure()).build_v1()?)
        .add_service(reflection(tonic_reflection::server::Builder::configure()).build_v1alpha()?))
}

/// Starts a proxy's lock coordinators and Redis connections, without listening for clients.
///
/// Benchmarks use this to measure the overhead of the front ends.
pub fn start(
    config: &Config,
    registry: &Registry,
    background: &mut JoinSet<()>,
) -> Result<Arc<NodeGroupRouter>, StartError> {
    start_on(&[Handle::current()], (config, ExtraConfig::default()), registry, background)
}

/// Starts one lock coordinator per node group on each of `threads`.
///
/// Each coordinator has its own Redis connections.
pub(crate) fn start_on(
    threads: &[Handle],
    (config, extra): (&Config, ExtraConfig),
    registry: &Registry,
    background: &mut JoinSet<()>,
) -> Result<Arc<NodeGroupRouter>, StartError> {
    let (activity, mut all) = (Arc::new(ClientActivity::new(Arc::new(SystemEnv))), Vec::new());
    for config in config.each_group() {
        config.nodes.stale_bootstrap.iter().for_each(|why| warn!("{why}"));
        let mut shards = Vec::new();
        for thread in threads {
            let _runtime_guard = thread.enter();
            shards.push(start_shard(
                (&config, extra),
                registry,
                background,
                &activity,
                shards.is_empty(),
            )?);
        }
        all.push(NodeGroup {
            name: if config.group.is_empty() { DEFAULT_GROUP.into() } else { config.group },
            shards,
        });
    }
    let groups = NodeGroupRouter::new(all, config.first_routes());
    background.spawn(groups.clone().run_migrations());
    Ok(groups)
}

/// Starts the coordinator of one node group on the current thread, with its Redis connections.
fn start_shard(
    (config, extra): (&Config, ExtraConfig),
    registry: &Registry,
    background: &mut JoinSet<()>,
    activity: &Arc<ClientActivity>,
    is_first: bool,
) -> Result<WorkerConnections, StartError> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv);
    let (nodes, tls) = (&config.nodes, config.tls()?);
    let metrics = shard_metrics(config, registry);
    let ignores_eviction = config.allow_unsafe.iter().any(|name| name == "eviction");

    let link = |index,
                address: &RedisAddress,
                timeout,
                events: NodeMetrics,
                membership: Option<MembershipHandle>| {
        let timing = LinkConfig {
            look: nodes.probe_interval,
            ..LinkConfig::new(timeout, config.limits.ttl.longest.as_duration())
        };
        let node = RedisNode::new(address, tls.clone(), timing.connect, membership.is_some());
        let node = Box::new(if ignores_eviction { node.ignoring_eviction() } else { node });
        let observer: Box<dyn LinkObserver> = if is_first {
            Box::new(NodeObserver::new(events))
        } else {
            Box::new(RequestMetricsObserver(events))
        };
        let label = address.label().into();
        Arc::new(NodeLink::new(index, label, node, timing, env.clone(), observer, membership))
    };
    let addresses = nodes.addresses.iter().enumerate();
    let membership =
        SharedMembershipState::new(config.cluster(), nodes.quorum, env.now(), env.random());
    membership.set_failover_margin(extra.failover_margin);
    let links: Vec<Arc<NodeLink>> = addresses
        .map(|(i, address)| {
            let handle = MembershipHandle::new(&membership, i);
            link(i, address, nodes.timeout, metrics.node(i), Some(handle))
        })
        .collect();
    let counter = match &config.fencing.address {
        // The designated counter can share a server with a lock node, because its link does not
        // vote.
        Some(address) => {
            // `shard_metrics` registers these whenever the counter has an address.
            let events = metrics
                .fence()
                .expect("metrics for the fencing counter must exist when it has an address");
            let fence = link(0, address, config.fencing.timeout, events, None);
            spawn_link(background, &fence);
            let blocks = TokenBlockAllocator::new(links.clone(), nodes.quorum, env.clone());
            let fence = CounterServerClient::new(
                fence,
                blocks,
                membership.clone(),
                env.clone(),
                metrics.clone(),
            );
            background.spawn(fence.clone().run(nodes.bootstrap));
            FencingCounter::Designated(fence)
        }
        None => {
            membership.on_counter(true);
            FencingCounter::Quorum
        }
    };
    let recovery = NodeRecovery::new(
        links.clone(),
        nodes.quorum,
        membership.clone(),
        env.clone(),
        config.cluster().counter,
        &nodes.key_prefix,
    );
    background.spawn(recovery.run());
    links.iter().for_each(|link| spawn_link(background, link));
    let coordinator = Coordinator::new(coordinator_settings(config), links, counter, env, metrics)
        .with_client_activity(activity);
    (0..coordinator.quorum().nodes())
        .for_each(|node| drop(background.spawn(coordinator.clone().run_subscription(node))));
    Ok(WorkerConnections { coordinator, membership: Some(membership) })
}

/// Registers the metrics of one lock coordinator.
///
/// The label values are the addresses of its Redis servers and the names of all node groups.
fn shard_metrics(config: &Config, registry: &Registry) -> Arc<Metrics> {
    let labels: Vec<Arc<str>> =
        config.nodes.addresses.iter().map(|address| address.label().into()).collect();
    let fence_label = config.fencing.address.as_ref().map(|address| Arc::from(address.label()));
    let groups: Vec<Arc<str>> = std::iter::once(DEFAULT_GROUP.into())
        .chain(config.groups.iter().map(|group| group.name.clone()))
        .collect();
    Arc::new(registry.metrics_with_groups(&labels, fence_label.as_ref(), &groups))
}

fn coordinator_settings(config: &Config) -> CoordinatorSettings {
    CoordinatorSettings {
        quorum: config.nodes.quorum,
        key_prefix: config.nodes.key_prefix.clone(),
        drift: config.nodes.drift,
        longest_line: config.limits.waiters.per_name,
        handover_limit: config.limits.handover_limit,
    }
}

/// Starts the OTLP tracer if a collector endpoint is configured.
fn traces(
    config: &Tracing,
    coordinator: &NodeGroupRouter,
) -> Result<Option<Arc<Tracer>>, StartError> {
    config.ignored.iter().for_each(|ignored| warn!("{ignored}"));
    let Some(endpoint) = config.endpoint.clone() else { return Ok(None) };
    let (env, metrics) = (coordinator.env().clone(), coordinator.metrics().clone());
    let follows_caller = OtelSampler::from_variables(|name| std::env::var(name).ok())
        .is_none_or(|sampler| sampler.is_parent_based);
    let sampling = SamplingRule { ratio: config.sample_ratio, follows_caller };
    Ok(Some(Tracer::start_with(endpoint, sampling, coordinator.name().to_owned(), env, metrics)?))
}

fn spawn_link(background: &mut JoinSet<()>, link: &Arc<NodeLink>) {
    let link = link.clone();
    background.spawn(async move { link.run().await });
}

async fn notify_when_ready(coordinator: Arc<NodeGroupRouter>, ready: oneshot::Sender<()>) {
    while coordinator.ready().is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The receiver may have been dropped.
    let _ = ready.send(());
}

/// Runs the proxy's periodic tasks.
///
/// They update the gRPC health status, compact histograms and run each coordinator's maintenance,
/// such as removing expired leases from its cache.
async fn run_housekeeping(
    coordinator: Arc<NodeGroupRouter>,
    registry: Arc<Registry>,
    health: HealthReporter,
) {
    let (mut ticks, mut last_reported) = (tokio::time::interval(HOUSEKEEPING_INTERVAL), None);
    loop {
        ticks.tick().await;
        registry.upkeep();
        coordinator.run_maintenance();
        let is_ready = coordinator.ready().is_ok();
        // Set the status only when it changes, because every update notifies health watchers.
        if last_reported.replace(is_ready) != Some(is_ready) {
            match is_ready {
                true => health.set_serving::<LockServiceServer<GrpcService>>().await,
                false => health.set_not_serving::<LockServiceServer<GrpcService>>().await,
            }
        }
    }
}

/// Shuts down gracefully: stops granting locks and waits up to `timeout` for in-flight requests.
async fn drain(
    coordinator: &NodeGroupRouter,
    api: &Api,
    ended: &CancellationToken,
    server: tokio::task::JoinHandle<()>,
    timeout: Duration,
) {
    coordinator.drain();
    ended.cancel();
    let work = async {
        api.drained().await;
        // Connections close on their own, unless an endless stream such as a health watch keeps one
        // open.
        let _ = tokio::time::timeout(LINGER, server).await;
        // Also wait for requests that arrived in the meantime, and for the releases of undelivered
        // grants.
        api.drained().await;
    };
    if tokio::time::timeout(timeout, work).await.is_err() {
        warn!("graceful shutdown timed out; the remaining leases will expire with their TTL");
    } else {
        info!("shutdown complete: all requests drained");
    }
}
