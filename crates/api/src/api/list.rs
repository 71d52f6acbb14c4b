//! The `List` handler, which returns the held locks in sorted or unordered pages.

use std::pin::pin;

use redlockd_engine::inspection::listing_progress::ListingPosition;
use redlockd_engine::inspection::lock_listing::OwnerFilter;
use redlockd_redis::metrics::{RequestOutcome, Rpc};

use super::error::ApiError;
use super::handle::{Api, RequestContext};
use super::{convert, page_token};
use crate::admission::LimitedResource;
use crate::proto;

impl Api {
    /// Handles `List`: returns one page of the held locks that the caller may see.
    pub async fn list(
        &self,
        message: proto::ListRequest,
        context: RequestContext,
    ) -> Result<proto::ListResponse, ApiError> {
        self.list_page(message, context, |owner| owner).await
    }

    /// Lists like [`Self::list`], but matches the owner like `Overview`: a label without a process
    /// ID also matches each of its processes.
    pub async fn list_all_processes(
        &self,
        message: proto::ListRequest,
        context: RequestContext,
    ) -> Result<proto::ListResponse, ApiError> {
        self.list_page(message, context, OwnerFilter::with_any_process).await
    }

    async fn list_page(
        &self,
        mut message: proto::ListRequest,
        context: RequestContext,
        owner_filter: fn(OwnerFilter) -> OwnerFilter,
    ) -> Result<proto::ListResponse, ApiError> {
        let work = async {
            let position = take_unordered_position(&mut message)?;
            let mut page = convert::page(&message)?;
            page.owner = page.owner.map(owner_filter);
            let host = convert::host(&message.host)?;
            context.authorizer.may_see_below(page.prefix.as_str())?;
            page.seen_by = context.authorizer.visibility();
            let restricted = page.seen_by.is_some();
            let is_by_owner = page.owner.is_some() || host.is_some();

            let _permit = self
                .admission
                .acquire_permit(LimitedResource::Lists, &context.authorizer.caller(&self.caller))?;
            let mut response = match position {
                None => convert::listing(self.router.list_on_host(&page, host).await?, restricted),
                Some(position) => {
                    let (held, next) = self.router.list_unordered(&page, host, position).await?;
                    proto::ListResponse {
                        locks: held.into_iter().map(convert::held_lock).collect(),
                        next_page_token: next
                            .map(|next| page_token::encode_unordered(&page.prefix, &next))
                            .unwrap_or_default(),
                        restricted,
                    }
                }
            };

            self.mark_reservations(&mut response.locks, is_by_owner).await;
            self.add_lock_metadata(&mut response.locks).await;
            Ok((response, RequestOutcome::Ok))
        };
        self.serve(Rpc::List, LimitedResource::Requests, &context, pin!(work)).await
    }
}

/// Returns where an unordered `List` request continues, or `None` if the listing is sorted.
///
/// Decodes the position from the page token, and clears that token in the request. The token of
/// a sorted listing continues that listing.
fn take_unordered_position(
    message: &mut proto::ListRequest,
) -> Result<Option<ListingPosition>, ApiError> {
    if !message.unordered {
        return Ok(None);
    }
    if message.page_token.is_empty() {
        return Ok(Some(ListingPosition::default()));
    }

    let prefix = convert::prefix(&message.prefix)?;
    let position = page_token::decode_unordered(&prefix, &message.page_token);
    if position.is_some() {
        message.page_token.clear();
    }
    Ok(position)
}
