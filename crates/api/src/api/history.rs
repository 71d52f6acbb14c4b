//! The `History` handler, which returns the recent lock events recorded by this proxy.

use std::pin::pin;

use redlockd_cluster::coordinator::inspect::history::{HistoryEntry, HistoryQueryResult};
use redlockd_engine::fencing::Token;
use redlockd_engine::inspection::lock_history::LockActivityKind;
use redlockd_engine::lease::LockSelector;
use redlockd_redis::metrics::{RequestOutcome, Rpc};

use super::convert;
use super::error::ApiError;
use super::handle::{Api, RequestContext};
use crate::admission::LimitedResource;
use crate::proto::{self, proto_duration};
use crate::session::InvalidField;

/// Number of events returned if the request sets no limit.
const DEFAULT_EVENTS: usize = 100;
/// Maximum number of events in one response.
const MAX_EVENTS: usize = 1_000;

impl Api {
    /// Handles `History`: returns the recent lock events that this proxy still has in memory.
    pub async fn history(
        &self,
        message: proto::HistoryRequest,
        context: RequestContext,
    ) -> Result<proto::HistoryResponse, ApiError> {
        let work = async {
            let (scope, limit) = parse_request(message)?;
            context.authorizer.may_see(&scope)?;

            let visibility = context.authorizer.visibility();
            let HistoryQueryResult { events, reaches_back } =
                self.router.query_history(&scope, visibility.as_deref(), limit);
            let response = proto::HistoryResponse {
                events: events.into_iter().map(event).collect(),
                reaches_back: Some(proto_duration(reaches_back)),
                restricted: visibility.is_some() && matches!(scope, LockSelector::Prefix(_)),
                proxy: self.router.name().to_owned(),
            };
            Ok((response, RequestOutcome::Ok))
        };
        self.serve(Rpc::History, LimitedResource::Requests, &context, pin!(work)).await
    }
}

fn parse_request(message: proto::HistoryRequest) -> Result<(LockSelector, usize), InvalidField> {
    use proto::history_request::Scope as RequestedScope;
    let scope = match message.scope {
        Some(RequestedScope::Name(text)) => LockSelector::Name(convert::name(&text)?),
        Some(RequestedScope::Prefix(text)) => LockSelector::Prefix(convert::prefix(&text)?),
        None => LockSelector::Prefix(convert::prefix("")?),
    };
    let limit =
        if message.limit == 0 { DEFAULT_EVENTS } else { MAX_EVENTS.min(message.limit as usize) };
    Ok((scope, limit))
}

fn event(entry: HistoryEntry) -> proto::HistoryEvent {
    let kind = match entry.kind {
        LockActivityKind::Granted => proto::HistoryEventKind::Granted,
        LockActivityKind::HandedOver => proto::HistoryEventKind::HandedOver,
        LockActivityKind::Adopted => proto::HistoryEventKind::Adopted,
        LockActivityKind::Released => proto::HistoryEventKind::Released,
        LockActivityKind::Lost => proto::HistoryEventKind::Lost,
        LockActivityKind::Expired => proto::HistoryEventKind::Expired,
        LockActivityKind::Unrenewed => proto::HistoryEventKind::Unrenewed,
        LockActivityKind::Revoked => proto::HistoryEventKind::Revoked,
        LockActivityKind::Refused => proto::HistoryEventKind::Refused,
    };
    proto::HistoryEvent {
        kind: kind.into(),
        name: entry.name.as_str().to_owned(),
        ago: Some(proto_duration(entry.ago)),
        owner: convert::label(entry.owner.as_ref()),
        lease: entry.lease.map(|lease| lease.to_string()).unwrap_or_default(),
        fencing_token: entry.token.map(Token::get),
        lasted: Some(proto_duration(entry.lasted)),
        detail: entry.detail.map(|detail| detail.to_string()).unwrap_or_default(),
        count: entry.count,
    }
}
