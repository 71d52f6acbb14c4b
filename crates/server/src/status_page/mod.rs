//! The status page for operators, served on the metrics port as HTML and as JSON.
//!
//! The pages work without JavaScript and load no external resources. They use the same API and
//! permission checks as any other client.
//!
//! - `dashboard`, `lock`, `lock_list`, `events` and `wait_queues` render API responses as HTML,
//!   using `layout` and `components`. `json` renders them as JSON.
//! - `auth` extracts the client's credentials.
//! - `host_header` prevents DNS rebinding, and `csrf` prevents cross-site form submissions.
//! - `response` adds the security headers.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use futures::future::join_all;
use redlockd_cluster::node::time_and_random::Env;
use redlockd_format::health::{HealthLevel, summarize_health};
use serde_json::{Value, json as object};
use url::form_urlencoded;

use crate::proto::get_response::State as Held;
use crate::proto::revoke_response::Outcome;
use crate::proto::{
    self, GetResponse, HistoryResponse, Holder, ListWaitsResponse, OverviewResponse, WhoAmIResponse,
};
use crate::transport::ClientStream;
use redlockd_api::access::PeerCredentials;
use redlockd_api::access::authorization::Credentials;
use redlockd_api::admission::Peer;
use redlockd_api::api::error::{ApiError, ErrorCode};
use redlockd_api::api::{Api, RequestContext};

pub mod auth;
mod components;
mod csrf;
mod dashboard;
mod events;
mod host_header;
mod json;
mod layout;
mod lock;
mod lock_list;
mod response;
mod wait_queues;

use csrf::CsrfTokens;
use dashboard::DashboardData;
use host_header::HostAllowlist;
use layout::{ClusterAndProxy, PageLayout};
use lock::RevokeMethod;
use wait_queues::{SlowQueue, with_total_waiters};

/// Timeout for each API call that a page makes, and for reading a form body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of slow wait queues that the dashboard shows.
///
/// Each one needs a lookup of the lock's holder and history.
const MAX_SLOW_QUEUES: usize = 10;

/// Maximum number of history events fetched for a lock.
const MAX_HISTORY_EVENTS: u32 = 16;

/// Maximum size of a form body. It fits the longest lock name and reason after URL encoding.
const MAX_FORM_BYTES: usize = 16 << 10;

/// The status page service, with the state that all connections share.
#[derive(Clone)]
pub struct StatusPages {
    api: Api,
    csrf_tokens: Arc<CsrfTokens>,
    hosts: Arc<HostAllowlist>,
    /// Whether something outside the proxy, such as a service mesh, encrypts client connections.
    is_encrypted: bool,
}

/// Router state for one connection to the status page.
#[derive(Clone)]
struct PageConnection {
    pages: StatusPages,
    peer_credentials: Arc<PeerCredentials>,
    /// Whether the connection is private enough for bearer tokens: encrypted or loopback.
    may_send_tokens: bool,
    /// Whether the connection uses TLS.
    ///
    /// If so, the `Host` check is skipped, because the browser has verified the host name against
    /// the certificate.
    is_tls: bool,
}

/// An authenticated request to the status page, with its query or form fields.
struct PageRequest {
    api: Api,
    credentials: Option<Credentials>,
    who: WhoAmIResponse,
    /// The cluster and proxy. `None` until the client is authenticated.
    source: Option<ClusterAndProxy>,
    wants_json: bool,
    fields: Vec<(String, String)>,
}

/// Returns the CSS class for a health level.
fn css_class(mood: HealthLevel) -> &'static str {
    match mood {
        HealthLevel::Good => "good",
        HealthLevel::Fair => "fair",
        HealthLevel::Bad => "bad",
    }
}

impl StatusPages {
    /// Creates the status page service on top of `api`.
    ///
    /// `names` lists the allowed host names besides local ones. `is_encrypted` means that an
    /// external layer encrypts the traffic to this port.
    pub fn new(
        api: Api,
        env: Arc<dyn Env>,
        names: impl IntoIterator<Item = String>,
        is_encrypted: bool,
    ) -> Self {
        Self {
            api,
            csrf_tokens: Arc::new(CsrfTokens::new(env)),
            hosts: Arc::new(HostAllowlist::new(names)),
            is_encrypted,
        }
    }

    /// Returns the router for one connection, bound to that connection's peer credentials.
    pub fn routes(&self, stream: &ClientStream) -> Router {
        let shown = stream.peer_credentials();
        let is_loopback =
            shown.address.is_some_and(|address| address.ip().to_canonical().is_loopback());
        let is_tls = matches!(stream, ClientStream::Tls(_));
        let may_send_tokens = self.is_encrypted || is_loopback || is_tls;
        let api = match shown.address {
            Some(address) => self.api.for_peer(Peer::Address(address.ip().to_canonical())),
            None => self.api.clone(),
        };
        let connection = PageConnection {
            pages: Self { api, ..self.clone() },
            peer_credentials: Arc::new(shown),
            may_send_tokens,
            is_tls,
        };
        Router::new()
            .route("/", get(front_page))
            .route("/index.json", get(front_page))
            .route("/lock", get(lock_page))
            .route("/lock.json", get(lock_page))
            .route("/locks", get(list_page))
            .route("/locks.json", get(list_page))
            .route("/revoke", any(revoke_page))
            .route("/login", get(log_in))
            .with_state(connection)
    }
}

impl PageConnection {
    /// Validates the host name and authenticates the client. `Err` is the error response to send.
    async fn authenticate(&self, request: &Parts) -> Result<PageRequest, Response> {
        let wants_json = auth::wants_json(request.uri.path(), &request.headers);
        let api = self.pages.api.clone();
        let credentials = api
            .needs_credentials()
            .then(|| auth::credentials(&self.peer_credentials, &request.headers));
        let query = request.uri.query().unwrap_or_default();
        let fields = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let mut page_request = PageRequest {
            api,
            credentials,
            who: WhoAmIResponse::default(),
            source: None,
            wants_json,
            fields,
        };
        if !self.is_tls {
            self.pages
                .hosts
                .check(request)
                .map_err(|failure| page_request.error_response(&failure))?;
        }
        if request.headers.contains_key(header::AUTHORIZATION)
            && !self.may_send_tokens
            && page_request.credentials.is_some()
        {
            let failure = ApiError::new(
                ErrorCode::PermissionDenied,
                format!(
                    "the access token was sent over an unencrypted connection and may have been \
                     exposed. {TOKEN_TRANSPORT_HINT}"
                ),
            );
            return Err(page_request.error_response(&failure));
        }
        if let Err(failure) = page_request.api.authenticate(page_request.credentials.clone()) {
            return Err(self.challenge(&page_request, &failure));
        }
        page_request.who = page_request
            .api
            .who_am_i(page_request.request_context())
            .await
            .map_err(|failure| page_request.error_response(&failure))?;
        let PageRequest { api, who, .. } = &page_request;
        let cluster = (who.identity.is_empty() || who.operate).then(|| api.node_list());
        page_request.source = Some(ClusterAndProxy { cluster, proxy: api.proxy_name().to_owned() });
        Ok(page_request)
    }

    /// Returns an error response that makes the browser prompt for an access token.
    ///
    /// On an insecure connection, the response explains how to connect instead.
    fn challenge(&self, page_request: &PageRequest, failure: &ApiError) -> Response {
        if !self.may_send_tokens {
            return page_request.error_response(&ApiError {
                message: format!("{}. {TOKEN_TRANSPORT_HINT}", failure.message),
                ..failure.clone()
            });
        }
        let mut response = page_request.error_response(failure);
        for challenge in
            ["Basic realm=\"redlockd: enter a token as the password\", charset=\"UTF-8\"", "Bearer"]
        {
            response
                .headers_mut()
                .append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        response
    }
}

/// Error text that explains how to send an access token securely.
const TOKEN_TRANSPORT_HINT: &str = "Tokens are accepted only over TLS (tls.metrics = true) or from \
    the proxy's own machine, for example through `ssh -L`";

impl PageRequest {
    fn request_context(&self) -> RequestContext {
        self.api.request_context(&HeaderMap::new(), Some(REQUEST_TIMEOUT), self.credentials.clone())
    }

    /// Returns the value of a query or form field, or an empty string if it is missing.
    fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    fn frame(&self, title: &str) -> PageLayout<'_> {
        let proxy =
            self.source.as_ref().map(|source| format!(" {}", source.proxy)).unwrap_or_default();
        let title = format!("{title} · redlockd{proxy}");
        PageLayout {
            title,
            mood: HealthLevel::Good,
            identity: &self.who.identity,
            source: self.source.as_ref(),
            section: "",
            is_live: false,
            name: "",
            json: String::new(),
        }
    }

    fn error_response(&self, failure: &ApiError) -> Response {
        if self.wants_json {
            return response::failure(failure);
        }
        let frame = PageLayout { mood: HealthLevel::Bad, ..self.frame("Request failed") };
        let page = frame.render(|page| {
            page.tag("section", &[("class", &"verdict bad")], |section| {
                let text = failure.text();
                let mut lines = text.lines();
                section.leaf("h1", &[], to_sentence(lines.next().unwrap_or_default()));
                section.tag("ul", &[], |list| {
                    lines.for_each(|line| list.leaf("li", &[], line.trim()))
                });
            });
        });
        response::html(response::status(failure), page)
    }

    async fn overview(&self, prefix: &str) -> Result<OverviewResponse, ApiError> {
        let request = proto::OverviewRequest { prefix: prefix.to_owned(), ..Default::default() };
        self.api.overview(request, self.request_context()).await
    }

    async fn lock(&self, name: &str) -> Result<GetResponse, ApiError> {
        self.api
            .get(
                proto::GetRequest { name: name.to_owned(), ..Default::default() },
                self.request_context(),
            )
            .await
    }

    async fn waits(&self) -> ListWaitsResponse {
        self.api
            .list_waits(proto::ListWaitsRequest::default(), self.request_context())
            .await
            .unwrap_or_default()
    }

    async fn history(&self, name: &str) -> HistoryResponse {
        let scope = Some(proto::history_request::Scope::Name(name.to_owned()));
        self.api
            .history(
                proto::HistoryRequest { scope, limit: MAX_HISTORY_EVENTS },
                self.request_context(),
            )
            .await
            .unwrap_or_default()
    }

    async fn holder(&self, name: &str) -> Option<Holder> {
        match self.lock(name).await.ok()?.state? {
            Held::Held(holder) => Some(holder),
            Held::Free(_) => None,
        }
    }

    async fn slow_queues<'a>(&self, waits: &'a ListWaitsResponse) -> Vec<SlowQueue<'a>> {
        let lookups =
            wait_queues::long(waits).into_iter().take(MAX_SLOW_QUEUES).map(|queue| async move {
                SlowQueue {
                    queue,
                    holder: self.holder(&queue.name).await,
                    typical_hold: events::typical_hold_time(&self.history(&queue.name).await),
                }
            });
        join_all(lookups).await.into_iter().filter(SlowQueue::needs_attention).collect()
    }

    /// Returns the client's identity if the client may revoke the lock `name` from this page.
    ///
    /// Anonymous clients are never allowed to revoke, because their requests cannot be
    /// distinguished from cross-site request forgery.
    fn revoker_identity(&self, name: &str) -> Option<String> {
        self.api.identity_allowed_to_revoke(name, self.credentials.clone())
    }
}

/// Capitalises an error message and ends it with a full stop.
fn to_sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).chain((!text.ends_with('.')).then_some('.')).collect()
}

async fn front_page(State(connection): State<PageConnection>, request: Parts) -> Response {
    let page_request = match connection.authenticate(&request).await {
        Ok(page_request) => page_request,
        Err(refusal) => return refusal,
    };
    let overview = match page_request.overview("").await {
        Ok(overview) => overview,
        Err(failure) => return page_request.error_response(&failure),
    };
    // Skip the call without the `operate` permission, so that each refresh does not cause another
    // denied request.
    let may_list_nodes =
        page_request.source.as_ref().is_some_and(|source| source.cluster.is_some());
    let nodes = if may_list_nodes {
        page_request.api.list_nodes(page_request.request_context()).await.ok()
    } else {
        None
    };
    let verdict = summarize_health(&overview, nodes.as_ref());
    let waits = page_request.waits().await;
    if page_request.wants_json {
        let nodes =
            nodes.map(|nodes| json::object("ListNodesResponse", &nodes)).unwrap_or_default();
        let overview = json::object("OverviewResponse", &overview);
        let body = object!({
            "granting": verdict.mood != HealthLevel::Bad, "sentence": verdict.sentence, "wrong": verdict.wrong, "first_step": verdict.step,
            "overview": overview, "waits": json::object("ListWaitsResponse", &waits), "nodes": nodes["nodes"],
        });
        return response::json(StatusCode::OK, &body);
    }
    let title =
        if verdict.mood == HealthLevel::Bad { "No locks are granted" } else { "Locks are granted" };
    let frame = PageLayout {
        mood: verdict.mood,
        is_live: true,
        section: "Overview",
        json: "./index.json".to_owned(),
        ..page_request.frame(title)
    };
    let overview = with_total_waiters(overview, &waits);
    let stuck = page_request.slow_queues(&waits).await;
    let page_data = DashboardData {
        verdict: &verdict,
        overview: &overview,
        waits: &waits,
        stuck,
        nodes: nodes.as_ref(),
    };
    response::html(StatusCode::OK, frame.render(|page| dashboard::render(page, &page_data)))
}

async fn list_page(State(connection): State<PageConnection>, request: Parts) -> Response {
    let page_request = match connection.authenticate(&request).await {
        Ok(page_request) => page_request,
        Err(refusal) => return refusal,
    };
    let [prefix, owner, host] =
        ["prefix", "owner", "host"].map(|field| page_request.field(field).to_owned());
    let filter = proto::OverviewRequest { prefix, owner, host };
    match page_request.api.overview(filter.clone(), page_request.request_context()).await {
        Err(failure) => page_request.error_response(&failure),
        Ok(overview) if page_request.wants_json => {
            response::json(StatusCode::OK, &json::object("OverviewResponse", &overview))
        }
        Ok(overview) => {
            let (json, overview) = (
                lock_list::json_url(&filter),
                with_total_waiters(overview, &page_request.waits().await),
            );
            let frame =
                PageLayout { is_live: true, section: "Locks", json, ..page_request.frame("Locks") };
            response::html(
                StatusCode::OK,
                frame.render(|page| lock_list::render(page, &filter, &overview)),
            )
        }
    }
}

async fn lock_page(State(connection): State<PageConnection>, request: Parts) -> Response {
    let page_request = match connection.authenticate(&request).await {
        Ok(page_request) => page_request,
        Err(refusal) => return refusal,
    };
    let name = page_request.field("name");
    let lock = match page_request.lock(name).await {
        Ok(lock) => lock,
        Err(failure) => return page_request.error_response(&failure),
    };
    let history = page_request.history(name).await;
    if page_request.wants_json {
        let mut body = json::object("GetResponse", &lock);
        body["name"] = Value::from(name);
        body["history"] = json::object("HistoryResponse", &history);
        return response::json(StatusCode::OK, &body);
    }
    // If the lock is free, also treat the name as a prefix, so that a partial name finds matches.
    let is_free = !matches!(lock.state, Some(Held::Held(_)));
    let prefix_matches = match if is_free { page_request.overview(name).await.ok() } else { None } {
        Some(overview) => Some(with_total_waiters(overview, &page_request.waits().await)),
        None => None,
    };
    let revoke_method = match page_request.revoker_identity(name) {
        Some(_) => RevokeMethod::Form,
        None if page_request.who.identity.is_empty() => RevokeMethod::Command,
        None => RevokeMethod::None,
    };
    let json = components::address("./lock.json", &[("name", name)]);
    let frame = PageLayout {
        is_live: true,
        name,
        json,
        ..page_request.frame(&redlock_types::text::visible(name))
    };
    response::html(
        StatusCode::OK,
        frame.render(|page| {
            lock::render(page, name, &lock, &history, revoke_method, prefix_matches.as_ref())
        }),
    )
}

/// Shows the revoke form, or performs the revocation on a POST request.
async fn revoke_page(State(connection): State<PageConnection>, request: Request) -> Response {
    let (request, body) = request.into_parts();
    let mut page_request = match connection.authenticate(&request).await {
        Ok(page_request) => page_request,
        Err(refusal) => return refusal,
    };
    let is_sent = request.method == Method::POST;
    if is_sent {
        match read_form(body).await {
            Some(fields) => page_request.fields = fields,
            None => {
                return page_request.error_response(&ApiError::new(
                    ErrorCode::InvalidArgument,
                    "the form data is too large or incomplete; reload the page and try again",
                ));
            }
        }
    }
    let name = page_request.field("name").to_owned();
    let Some(who) = page_request.revoker_identity(&name) else {
        let message = "revoking from the status page requires an authenticated client with the \
            `force` permission on this lock; log in, or use `redlockd revoke`";
        return page_request.error_response(&ApiError::new(ErrorCode::PermissionDenied, message));
    };
    if is_sent {
        return revoke(&connection, &page_request, &name, &who).await;
    }
    match page_request.lock(&name).await {
        Err(failure) => page_request.error_response(&failure),
        Ok(lock) => {
            let csrf_token = connection.pages.csrf_tokens.issue(&who, &name);
            response::html(
                StatusCode::OK,
                page_request
                    .frame("Revoke")
                    .render(|page| lock::revoke(page, &name, &lock, &csrf_token)),
            )
        }
    }
}

async fn revoke(
    connection: &PageConnection,
    page_request: &PageRequest,
    name: &str,
    who: &str,
) -> Response {
    if !connection.pages.csrf_tokens.redeem(page_request.field("slip"), who, name) {
        let message = "the form was already submitted, is older than five minutes, or was not \
            issued by this page; nothing was revoked. Open the form again";
        return page_request.error_response(&ApiError::new(ErrorCode::PermissionDenied, message));
    }
    let [reason, if_lease] = ["reason", "lease"].map(|field| page_request.field(field).to_owned());
    let request = proto::RevokeRequest { name: name.to_owned(), reason, if_lease, now: false };
    match page_request.api.revoke(request, page_request.request_context()).await {
        Err(failure) => page_request.error_response(&failure),
        Ok(revoked) if page_request.wants_json => {
            response::json(StatusCode::OK, &json::object("RevokeResponse", &revoked))
        }
        Ok(proto::RevokeResponse { outcome: Some(Outcome::Free(_)), .. }) => page_request
            .error_response(&ApiError::new(
                ErrorCode::FailedPrecondition,
                "the lock is no longer held; nothing was revoked",
            )),
        // Redirect, so that reloading the page does not resubmit the form.
        Ok(_) => redirect(&components::address("./lock", &[("name", name)])),
    }
}

/// Returns a 303 redirect to `address`.
fn redirect(address: &str) -> Response {
    let mut response = response::html(StatusCode::SEE_OTHER, String::new());
    // The URL is percent-encoded ASCII, so it is always a valid header value.
    if let Ok(address) = HeaderValue::from_str(address) {
        response.headers_mut().insert(header::LOCATION, address);
    }
    response
}

async fn read_form(body: Body) -> Option<Vec<(String, String)>> {
    let body =
        tokio::time::timeout(REQUEST_TIMEOUT, to_bytes(body, MAX_FORM_BYTES)).await.ok()?.ok()?;
    Some(form_urlencoded::parse(&body).into_owned().collect())
}

/// Handles the login page: prompts an anonymous client for an access token, and redirects other
/// clients to the dashboard.
async fn log_in(State(connection): State<PageConnection>, request: Parts) -> Response {
    match connection.authenticate(&request).await {
        Err(refusal) => refusal,
        Ok(visit) if visit.who.identity == redlockd_api::access::ANYBODY => connection.challenge(
            &visit,
            &ApiError::new(ErrorCode::Unauthenticated, "to log in, enter a token as the password"),
        ),
        Ok(_) => redirect("./").into_response(),
    }
}
