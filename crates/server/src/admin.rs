//! The admin HTTP server: `/metrics`, `/livez`, `/readyz` and the status page.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use redlock_types::shared_reasons;
use redlockd_cluster::coordinator::{ReadinessCheck, ServerStatusSnapshot};
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::admission::permissions::Permission;
use redlockd_format::node_problems::{condition, timed_state};
use redlockd_redis::metrics::Registry;
use redlockd_redis::task::spawn_boxed;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::debug;

use crate::proto::NodeRole;
use crate::status_page::{StatusPages, auth};
use crate::transport::{ClientStream, ConnectionAcceptor};
use redlockd_api::access::authorization::{AccessRules, CallerAuthorizer};
use redlockd_api::access::{AccessDenied, PeerCredentials};
use redlockd_api::api::operators::node_status;

/// Maximum number of concurrent connections to the admin HTTP server.
///
/// Probes and scrapers need few, and must not use up the file descriptors that lock clients and
/// nodes need.
const MAX_CONNECTIONS: usize = 64;
/// Timeout for a connection's handshake and for the headers of each request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the admin endpoints on `listener` until the future is dropped.
pub async fn serve(listener: TcpListener, acceptor: Arc<ConnectionAcceptor>, admin: AdminService) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // The semaphore is never closed.
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                debug!(%error, "cannot accept a connection on the admin port");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        let admin = admin.clone();
        let acceptor = acceptor.clone();
        spawn_boxed(async move {
            let _permit = permit;
            let Ok(Some(stream)) = timeout(IDLE_TIMEOUT, acceptor.open(stream, peer)).await else {
                return;
            };

            let service = TowerToHyperService::new(admin.router(&stream, acceptor.listener()));
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            // Errors on a single admin connection are not worth logging.
            let _ = connection.await;
        });
    }
}

/// The state behind the admin endpoints: metrics, health checks and the status page.
#[derive(Clone)]
pub struct AdminService {
    router: Arc<NodeGroupRouter>,
    registry: Arc<Registry>,
    /// The access rules for `/metrics` and `/readyz?verbose`. `None` leaves both endpoints public.
    rules: Option<AccessRules>,
    /// The credentials of the connected client.
    peer_credentials: Arc<PeerCredentials>,
    /// The status page, if it is enabled.
    pages: Option<StatusPages>,
}

impl AdminService {
    /// Creates the admin endpoints. With `rules`, `/metrics` and `/readyz?verbose` require the
    /// `operate` permission.
    pub fn new(
        router: Arc<NodeGroupRouter>,
        registry: Arc<Registry>,
        rules: Option<AccessRules>,
        pages: Option<StatusPages>,
    ) -> Self {
        Self { router, registry, rules, peer_credentials: Arc::default(), pages }
    }

    /// Builds the router for one connection, bound to that connection's credentials.
    fn router(self, stream: &ClientStream, listener: IpAddr) -> Router {
        let peer_credentials = Arc::new(stream.peer_credentials(listener));
        let is_tls = matches!(stream, ClientStream::Tls(_));
        let pages = self
            .pages
            .as_ref()
            .map(|pages| pages.routes(peer_credentials.clone(), is_tls))
            .unwrap_or_default();
        Self { peer_credentials, ..self }.monitoring_routes().merge(pages)
    }

    /// Returns the routes `/metrics`, `/livez` and `/readyz`.
    pub(crate) fn monitoring_routes(self) -> Router {
        Router::new()
            .route("/metrics", get(metrics))
            .route("/livez", get(async || "ok\n"))
            .route("/readyz", get(ready))
            .with_state(self)
    }

    fn authorize(&self, headers: &HeaderMap) -> Result<(), AccessDeniedResponse> {
        let Some(rules) = &self.rules else { return Ok(()) };
        CallerAuthorizer::new(rules, Some(auth::credentials(&self.peer_credentials, headers)))
            .may(Permission::Operate, "")
            .map_err(AccessDeniedResponse)
    }
}

/// An access denial, rendered as HTTP 401 or 403.
struct AccessDeniedResponse(AccessDenied);

impl IntoResponse for AccessDeniedResponse {
    fn into_response(self) -> Response {
        let status = if let AccessDenied::Unauthenticated(_) = self.0 {
            StatusCode::UNAUTHORIZED
        } else {
            StatusCode::FORBIDDEN
        };
        (status, [(header::WWW_AUTHENTICATE, "Bearer")], format!("{}\n", self.0)).into_response()
    }
}

async fn metrics(
    State(admin): State<AdminService>,
    headers: HeaderMap,
) -> Result<Response, AccessDeniedResponse> {
    admin.authorize(&headers)?;

    admin.router.observe();
    if let Some(rules) = &admin.rules {
        rules.publish_identity_metrics(&admin.registry);
    }
    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    Ok((content_type, admin.registry.render()).into_response())
}

/// Handles `/readyz`: 200 if locks can be granted, otherwise 503 with the reasons. `?verbose` adds
/// a line per node. `?exclude=full` accepts servers that are out of memory, and `?exclude=counter`
/// accepts the outage of a counter server.
async fn ready(
    State(admin): State<AdminService>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Result<Response, AccessDeniedResponse> {
    let query = query.unwrap_or_default();
    let (status, mut text) = match admin.router.check_readiness(requested_check(&query)) {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        Err(reasons) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {}\n", reasons.join("; ")))
        }
    };

    if is_verbose(&query) {
        admin.authorize(&headers)?;
        append_node_states(&mut text, &admin.router);
    }
    Ok((status, text).into_response())
}

fn requested_check(query: &str) -> ReadinessCheck {
    let has = |wanted| query.split('&').any(|parameter| parameter == wanted);

    let mut check = ReadinessCheck::GRANTS_LOCKS;
    check.ignores_full = has("exclude=full");
    check.ignores_counter = has("exclude=counter");
    check
}

fn is_verbose(query: &str) -> bool {
    query.split('&').any(|parameter| parameter.split('=').next() == Some("verbose"))
}

/// Appends one line per Redis server, and one per node group if there are several.
fn append_node_states(text: &mut String, groups: &NodeGroupRouter) {
    let is_single_group = groups.iter().count() == 1;
    for group in groups.iter() {
        if !is_single_group {
            let reasons = groups.group_problems(group);
            let state = if reasons.is_empty() {
                "ready".to_owned()
            } else {
                format!("not ready: {}", reasons.join("; "))
            };
            text.push_str(&format!("group {}: {state}\n", group.name));
        }

        append_lock_nodes(text, &group.nodes());
        if let Some(fence) = group.fence() {
            let fence = node_status(fence, NodeRole::Fence);
            text.push_str(&format!("fence {}: {}\n", fence.node, condition(&[&fence])));
        }
    }
}

/// Appends one line per node, so that a script can count states. Nodes that share a reason are
/// adjacent, and the reason follows them on an indented line.
fn append_lock_nodes(text: &mut String, nodes: &[ServerStatusSnapshot]) {
    let nodes = Vec::from_iter(nodes.iter().map(|node| node_status(node.clone(), NodeRole::Lock)));

    for shared in shared_reasons::group(nodes.iter().map(|node| (&node.node, &node.reason))) {
        let count = shared.positions.len();
        let is_shared = count > 1 && !shared.reason.is_empty();
        for node in shared.positions.iter().map(|position| &nodes[*position]) {
            let shown = if is_shared { timed_state(&[node]) } else { condition(&[node]) };
            text.push_str(&format!("node {}: {shown}\n", node.node));
        }

        if is_shared {
            text.push_str(&format!("  these {count} nodes: {}\n", shared.reason));
        }
    }
}
