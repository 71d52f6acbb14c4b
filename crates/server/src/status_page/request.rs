//! One request to the status page: its fields, its API calls and its response.

use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use maud::Html;
use redlockd_api::access::authorization::Credentials;
use redlockd_api::api::error::{ApiError, ErrorCode};
use redlockd_api::api::{Api, RequestContext};
use redlockd_format::health::HealthLevel;

use super::layout::{ClusterAndProxy, PageLayout};
use super::{components, response};
use crate::proto::{
    self, GetResponse, HistoryResponse, ListWaitsResponse, OverviewResponse, WhoAmIResponse,
};

/// Timeout for each API call that a page makes, and for reading a form body.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of history events fetched for a lock.
const MAX_HISTORY_EVENTS: u32 = 16;

/// The result of an API call. A page shows the error in place of the data.
pub(super) type Lookup<T> = Result<T, ApiError>;

/// A request to the status page, with its query or form fields.
pub(super) struct PageRequest {
    pub api: Api,
    pub credentials: Option<Credentials>,
    pub caller: WhoAmIResponse,
    /// The cluster and proxy. `None` until the client is authenticated.
    pub source: Option<ClusterAndProxy>,
    pub wants_json: bool,
    /// True if the request submits a form, which a refresh must not repeat.
    pub is_post: bool,
    pub fields: Vec<(String, String)>,
}

impl PageRequest {
    pub(super) fn context(&self) -> RequestContext {
        self.api.request_context(&HeaderMap::new(), Some(REQUEST_TIMEOUT), self.credentials.clone())
    }

    /// Returns the value of a query or form field, or an empty string if it is missing.
    pub(super) fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    /// Returns the layout of a page that refreshes itself.
    pub(super) fn layout(&self, title: &str) -> PageLayout<'_> {
        PageLayout {
            title: title.to_owned(),
            health_level: HealthLevel::Good,
            identity: &self.caller.identity,
            source: self.source.as_ref(),
            section: "",
            is_live: !self.is_post,
            name: "",
            json: String::new(),
            controls: Html::default(),
        }
    }

    /// Returns the page with `data`, or its error page.
    pub(super) fn respond(&self, layout: PageLayout<'_>, data: Lookup<Html>) -> Response {
        let failure = match data {
            Ok(data) => return response::html(StatusCode::OK, layout.render(data)),
            Err(failure) if self.wants_json => return response::failure(&failure),
            Err(failure) => failure,
        };

        let is_temporary = matches!(
            failure.code,
            ErrorCode::Unavailable | ErrorCode::DeadlineExceeded | ErrorCode::ResourceExhausted
        );
        let is_live = layout.is_live && is_temporary;
        let layout = PageLayout { health_level: HealthLevel::Bad, is_live, ..layout };
        response::html(response::status(&failure), layout.render(components::error(&failure)))
    }

    pub(super) fn error_response(&self, failure: ApiError) -> Response {
        self.respond(self.layout("Request failed"), Err(failure))
    }

    pub(super) async fn overview(&self, prefix: &str) -> Lookup<OverviewResponse> {
        let request = proto::OverviewRequest { prefix: prefix.to_owned(), ..Default::default() };
        self.api.overview(request, self.context()).await
    }

    pub(super) async fn activity(&self, prefix: &str) -> Lookup<proto::RecentActivity> {
        let prefix = prefix.to_owned();
        let request = proto::OverviewRequest { prefix, activity_only: true, ..Default::default() };
        Ok(self.api.overview(request, self.context()).await?.activity.unwrap_or_default())
    }

    pub(super) async fn lock(&self, name: &str) -> Lookup<GetResponse> {
        self.api.get(proto::GetRequest { name: name.to_owned(), slots: 0 }, self.context()).await
    }

    pub(super) async fn waits(&self, prefix: &str) -> Lookup<ListWaitsResponse> {
        let request = proto::ListWaitsRequest { prefix: prefix.to_owned(), limit: 0 };
        self.api.list_waits(request, self.context()).await
    }

    pub(super) async fn history(&self, name: &str) -> Lookup<HistoryResponse> {
        let scope = Some(proto::history_request::Scope::Name(name.to_owned()));
        let request = proto::HistoryRequest { scope, limit: MAX_HISTORY_EVENTS };
        self.api.history(request, self.context()).await
    }

    /// Returns whether the client may see any lock whose name starts with `prefix`.
    pub(super) fn may_see_prefix(&self, prefix: &str) -> bool {
        let rights = self.api.visibility(self.credentials.clone());
        rights.is_none_or(|rights| rights.can_see_prefix(prefix))
    }

    /// Returns the client's identity if the client may revoke the lock `name` from this page.
    ///
    /// Anonymous clients are never allowed to revoke, because their requests cannot be
    /// distinguished from cross-site request forgery.
    pub(super) fn revoker_identity(&self, name: &str) -> Option<String> {
        self.api.identity_allowed_to_revoke(name, self.credentials.clone())
    }
}
