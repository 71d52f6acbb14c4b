//! The page for operators, at the port for operators: plain HTML that needs no script and no network, and the same as JSON. It asks what every caller can
//! ask, by the same rights.
//!
//! `frame`, `parts`: what pages are made of. `front`, `lock`, and `events` and `waits` on them: from messages to HTML. `json`: from messages to JSON. `visit`: who looks.
//! `host`: what keeps other sites from reading it, and `slips`: from changing something. `answer`: how it is sent.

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
use serde_json::{Value, json as object};
use url::form_urlencoded;

use crate::access::Shown;
use crate::access::claim::Credentials;
use crate::admission::Peer;
use crate::api::failure::{Code, Failure};
use crate::api::{Api, Arrival};
use crate::node::env::Env;
use crate::people::verdict::{Mood, verdict};
use crate::proto::get_response::State as Held;
use crate::proto::revoke_response::Outcome;
use crate::proto::{self, GetResponse, HistoryResponse, Holder, ListWaitsResponse, OverviewResponse, WhoAmIResponse};
use crate::transport::Stream;

mod answer;
mod events;
mod frame;
mod front;
mod host;
mod json;
mod lock;
mod parts;
mod slips;
pub mod visit;
mod waits;

use frame::Frame;
use front::Front;
use host::Hosts;
use lock::Power;
use slips::Slips;
use waits::Stuck;

/// What a page asks has to be answered so soon.
const PATIENCE: Duration = Duration::from_secs(5);

/// Of so many lines it is asked who keeps them waiting.
const STUCK: usize = 10;

/// The most events of a lock.
const EVENTS: u32 = 16;

/// A form with the longest name and reason, escaped.
const LONGEST_FORM: usize = 16 << 10;

/// All pages.
#[derive(Clone)]
pub struct Pages {
    api: Api,
    slips: Arc<Slips>,
    hosts: Arc<Hosts>,
    /// Something else encrypts what comes in plain text.
    is_encrypted: bool,
}

/// The same, as one connection has them.
#[derive(Clone)]
struct Guest {
    pages: Pages,
    shown: Arc<Shown>,
    /// Whether nobody else can read what it sends.
    may_send_tokens: bool,
    /// It has seen a certificate of the name by which it came.
    has_seen_proof: bool,
}

/// One who looks.
struct Visit {
    api: Api,
    credentials: Option<Credentials>,
    who: WhoAmIResponse,
    wants_json: bool,
    fields: Vec<(String, String)>,
}

/// The colour of a mood.
fn class(mood: Mood) -> &'static str {
    match mood {
        Mood::Good => "good",
        Mood::Fair => "fair",
        Mood::Bad => "bad",
    }
}

impl Pages {
    /// Of what `api` tells. `names`: by which browsers may come, besides local ones. `is_encrypted`: something that we do not see encrypts what comes
    /// to the port.
    pub fn new(api: Api, env: Arc<dyn Env>, names: impl IntoIterator<Item = String>, is_encrypted: bool) -> Self {
        Self { api, slips: Arc::new(Slips::new(env)), hosts: Arc::new(Hosts::new(names)), is_encrypted }
    }

    /// For a connection.
    pub fn routes(&self, stream: &Stream) -> Router {
        let shown = stream.shown();
        let is_here = shown.address.is_some_and(|address| address.ip().to_canonical().is_loopback());
        let has_seen_proof = matches!(stream, Stream::Tls(_));
        let may_send_tokens = self.is_encrypted || is_here || has_seen_proof;
        let api = match shown.address {
            Some(address) => self.api.to(Peer::Address(address.ip().to_canonical())),
            None => self.api.clone(),
        };
        let guest = Guest { pages: Self { api, ..self.clone() }, shown: Arc::new(shown), may_send_tokens, has_seen_proof };
        Router::new()
            .route("/", get(front_page))
            .route("/index.json", get(front_page))
            .route("/lock", get(lock_page))
            .route("/lock.json", get(lock_page))
            .route("/locks", get(list_page))
            .route("/locks.json", get(list_page))
            .route("/revoke", any(revoke_page))
            .route("/login", get(log_in))
            .with_state(guest)
    }
}

impl Guest {
    /// The error is what it is told instead.
    async fn enter(&self, request: &Parts) -> Result<Visit, Response> {
        let wants_json = visit::wants_json(request.uri.path(), &request.headers);
        let api = self.pages.api.clone();
        let credentials = api.asks_who_calls().then(|| visit::credentials(&self.shown, &request.headers));
        let query = request.uri.query().unwrap_or_default();
        let fields = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let mut visit = Visit { api, credentials, who: WhoAmIResponse::default(), wants_json, fields };
        if !self.has_seen_proof {
            self.pages.hosts.check(request).map_err(|failure| visit.refuse(&failure))?;
        }
        if request.headers.contains_key(header::AUTHORIZATION) && !self.may_send_tokens && visit.credentials.is_some() {
            let failure = Failure::new(
                Code::PermissionDenied,
                format!("the token came in plain text, and others may have read it. {SAFELY}"),
            );
            return Err(visit.refuse(&failure));
        }
        if let Err(failure) = visit.api.is_known(visit.credentials.clone()) {
            return Err(self.ask_who(&visit, &failure));
        }
        visit.who = visit.api.who_am_i(visit.arrival()).await.map_err(|failure| visit.refuse(&failure))?;
        Ok(visit)
    }

    /// Has the browser ask for a token, where it can be sent.
    fn ask_who(&self, visit: &Visit, failure: &Failure) -> Response {
        if !self.may_send_tokens {
            return visit.refuse(&Failure { message: format!("{}. {SAFELY}", failure.message), ..failure.clone() });
        }
        let mut response = visit.refuse(failure);
        for challenge in ["Basic realm=\"redlockd: a token as the password\", charset=\"UTF-8\"", "Bearer"] {
            response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        response
    }
}

/// How tokens can come.
const SAFELY: &str = "Tokens are taken over TLS (tls.metrics = true), and from the machine of this proxy, as by `ssh -L`";

impl Visit {
    fn arrival(&self) -> Arrival {
        self.api.arrival(&HeaderMap::new(), Some(PATIENCE), self.credentials.clone())
    }

    /// Of the address, or of a form.
    fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    fn frame(&self, title: &str) -> Frame<'_> {
        let title = format!("{title} · redlockd");
        Frame { title, mood: Mood::Good, identity: &self.who.identity, is_live: false, name: "", json: String::new() }
    }

    fn refuse(&self, failure: &Failure) -> Response {
        if self.wants_json {
            return answer::failure(failure);
        }
        let frame = Frame { mood: Mood::Bad, ..self.frame("Not now") };
        let page = frame.render(|page| {
            page.tag("section", &[("class", &"verdict bad")], |section| {
                let text = failure.text();
                let mut lines = text.lines();
                section.leaf("h1", &[], sentence(lines.next().unwrap_or_default()));
                section.tag("ul", &[], |list| lines.for_each(|line| list.leaf("li", &[], line.trim())));
            });
        });
        answer::html(answer::status(failure), page)
    }

    async fn overview(&self, prefix: &str, owner: &str) -> Result<OverviewResponse, Failure> {
        let request = proto::OverviewRequest { prefix: prefix.to_owned(), owner: owner.to_owned() };
        self.api.overview(request, self.arrival()).await
    }

    async fn lock(&self, name: &str) -> Result<GetResponse, Failure> {
        self.api.get(proto::GetRequest { name: name.to_owned(), ..Default::default() }, self.arrival()).await
    }

    async fn waits(&self) -> ListWaitsResponse {
        self.api.list_waits(proto::ListWaitsRequest::default(), self.arrival()).await.unwrap_or_default()
    }

    async fn history(&self, name: &str) -> HistoryResponse {
        let scope = Some(proto::history_request::Scope::Name(name.to_owned()));
        self.api.history(proto::HistoryRequest { scope, limit: EVENTS }, self.arrival()).await.unwrap_or_default()
    }

    async fn holder(&self, name: &str) -> Option<Holder> {
        match self.lock(name).await.ok()?.state? {
            Held::Held(holder) => Some(holder),
            Held::Free(_) => None,
        }
    }

    async fn stuck<'a>(&self, waits: &'a ListWaitsResponse) -> Vec<Stuck<'a>> {
        let asked = waits::long(waits).into_iter().take(STUCK).map(|line| async move {
            Stuck { line, holder: self.holder(&line.name).await, rule: events::rule(&self.history(&line.name).await) }
        });
        join_all(asked).await.into_iter().filter(Stuck::is_trouble).collect()
    }

    /// Who takes a lock away by a form. Whom the page does not know can not be told from a site that uses somebody's browser.
    fn forcer(&self, name: &str) -> Option<String> {
        self.api.forcer(name, self.credentials.clone())
    }
}

/// Messages begin with a small letter, and end with none.
fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).chain((!text.ends_with('.')).then_some('.')).collect()
}

async fn front_page(State(guest): State<Guest>, request: Parts) -> Response {
    let visit = match guest.enter(&request).await {
        Ok(visit) => visit,
        Err(refusal) => return refusal,
    };
    let overview = match visit.overview("", "").await {
        Ok(overview) => overview,
        Err(failure) => return visit.refuse(&failure),
    };
    // Who may not is not refused anew with every look.
    let may_know = visit.who.identity.is_empty() || visit.who.operate;
    let nodes = if may_know { visit.api.list_nodes(visit.arrival()).await.ok() } else { None };
    let verdict = verdict(&overview, nodes.as_ref());
    let waits = visit.waits().await;
    if visit.wants_json {
        let nodes = nodes.map(|nodes| json::object("ListNodesResponse", &nodes)).unwrap_or_default();
        let overview = json::object("OverviewResponse", &overview);
        let told = object!({
            "granting": verdict.mood != Mood::Bad, "sentence": verdict.sentence, "wrong": verdict.wrong, "first_step": verdict.step,
            "overview": overview, "waits": json::object("ListWaitsResponse", &waits), "nodes": nodes["nodes"],
        });
        return answer::json(StatusCode::OK, &told);
    }
    let title = if verdict.mood == Mood::Bad { "No locks are granted" } else { "Locks are granted" };
    let frame = Frame { mood: verdict.mood, is_live: true, json: "/index.json".to_owned(), ..visit.frame(title) };
    let stuck = visit.stuck(&waits).await;
    let seen = Front { verdict: &verdict, overview: &overview, waits: &waits, stuck, nodes: nodes.as_ref() };
    answer::html(StatusCode::OK, frame.render(|page| front::render(page, &seen)))
}

async fn list_page(State(guest): State<Guest>, request: Parts) -> Response {
    let visit = match guest.enter(&request).await {
        Ok(visit) => visit,
        Err(refusal) => return refusal,
    };
    let (prefix, owner) = (visit.field("prefix"), visit.field("owner"));
    match visit.overview(prefix, owner).await {
        Err(failure) => visit.refuse(&failure),
        Ok(overview) if visit.wants_json => answer::json(StatusCode::OK, &json::object("OverviewResponse", &overview)),
        Ok(overview) => {
            let json = front::list_address(prefix, owner);
            let frame = Frame { is_live: true, name: prefix, json, ..visit.frame("Locks") };
            answer::html(StatusCode::OK, frame.render(|page| front::list(page, prefix, owner, &overview)))
        }
    }
}

async fn lock_page(State(guest): State<Guest>, request: Parts) -> Response {
    let visit = match guest.enter(&request).await {
        Ok(visit) => visit,
        Err(refusal) => return refusal,
    };
    let name = visit.field("name");
    let lock = match visit.lock(name).await {
        Ok(lock) => lock,
        Err(failure) => return visit.refuse(&failure),
    };
    let history = visit.history(name).await;
    if visit.wants_json {
        let mut told = json::object("GetResponse", &lock);
        told["name"] = Value::from(name);
        told["history"] = json::object("HistoryResponse", &history);
        return answer::json(StatusCode::OK, &told);
    }
    // Who remembers only how a name begins finds it too.
    let is_free = !matches!(lock.state, Some(Held::Held(_)));
    let alike = if is_free { visit.overview(name, "").await.ok() } else { None };
    let power = match visit.forcer(name) {
        Some(_) => Power::Form,
        None if visit.who.identity.is_empty() => Power::Command,
        None => Power::None,
    };
    let json = parts::address("/lock.json", &[("name", name)]);
    let frame = Frame { is_live: true, name, json, ..visit.frame(&crate::text::visible(name)) };
    answer::html(StatusCode::OK, frame.render(|page| lock::render(page, name, &lock, &history, power, alike.as_ref())))
}

/// Shows the form, and does what it says.
async fn revoke_page(State(guest): State<Guest>, request: Request) -> Response {
    let (request, body) = request.into_parts();
    let mut visit = match guest.enter(&request).await {
        Ok(visit) => visit,
        Err(refusal) => return refusal,
    };
    let is_sent = request.method == Method::POST;
    if is_sent {
        match form(body).await {
            Some(fields) => visit.fields = fields,
            None => return visit.refuse(&Failure::new(Code::InvalidArgument, "this is not the form of the page")),
        }
    }
    let name = visit.field("name").to_owned();
    let Some(who) = visit.forcer(&name) else {
        let message = "the page takes locks away for callers whom it knows, and who have the right `force` on the name. `redlockd revoke` does it too";
        return visit.refuse(&Failure::new(Code::PermissionDenied, message));
    };
    if is_sent {
        return revoke(&guest, &visit, &name, &who).await;
    }
    match visit.lock(&name).await {
        Err(failure) => visit.refuse(&failure),
        Ok(lock) => {
            let slip = guest.pages.slips.issue(&who, &name);
            answer::html(StatusCode::OK, visit.frame("Revoke").render(|page| lock::revoke(page, &name, &lock, &slip)))
        }
    }
}

async fn revoke(guest: &Guest, visit: &Visit, name: &str, who: &str) -> Response {
    if !guest.pages.slips.redeem(visit.field("slip"), who, name) {
        let message =
            "this form was sent before, is older than five minutes, or is not of this page; nothing was done. Open it again";
        return visit.refuse(&Failure::new(Code::PermissionDenied, message));
    }
    let [reason, if_lease] = ["reason", "lease"].map(|field| visit.field(field).to_owned());
    let request = proto::RevokeRequest { name: name.to_owned(), reason, if_lease, now: false };
    match visit.api.revoke(request, visit.arrival()).await {
        Err(failure) => visit.refuse(&failure),
        Ok(proto::RevokeResponse { outcome }) if visit.wants_json => {
            answer::json(StatusCode::OK, &json::object("RevokeResponse", &proto::RevokeResponse { outcome }))
        }
        Ok(proto::RevokeResponse { outcome: Some(Outcome::Free(_)) }) => {
            visit.refuse(&Failure::new(Code::FailedPrecondition, "nobody held the lock any more; nothing was done"))
        }
        // So that to look again is not to send again.
        Ok(_) => to(&parts::address("/lock", &[("name", name)])),
    }
}

/// Somewhere else.
fn to(address: &str) -> Response {
    let mut response = answer::html(StatusCode::SEE_OTHER, String::new());
    // An address is ASCII: what is not was escaped.
    if let Ok(address) = HeaderValue::from_str(address) {
        response.headers_mut().insert(header::LOCATION, address);
    }
    response
}

async fn form(body: Body) -> Option<Vec<(String, String)>> {
    let body = tokio::time::timeout(PATIENCE, to_bytes(body, LONGEST_FORM)).await.ok()?.ok()?;
    Some(form_urlencoded::parse(&body).into_owned().collect())
}

/// For those who see what anybody sees, and are somebody.
async fn log_in(State(guest): State<Guest>, request: Parts) -> Response {
    match guest.enter(&request).await {
        Err(refusal) => refusal,
        Ok(visit) if visit.who.identity == crate::access::ANYBODY => {
            guest.ask_who(&visit, &Failure::new(Code::Unauthenticated, "show a token, as the password"))
        }
        Ok(_) => to("/").into_response(),
    }
}
