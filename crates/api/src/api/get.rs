//! The `Get` handler, which reports the holders and waiters of one lock.

use std::pin::pin;

use redlockd_engine::admission::permissions::Permission;
use redlockd_engine::lease::LockName;
use redlockd_redis::metrics::{RequestOutcome, Rpc};

use super::convert;
use super::error::ApiError;
use super::handle::{Api, HandlerResult, RequestContext};
use crate::access::authorization::CallerAuthorizer;
use crate::admission::LimitedResource;
use crate::proto;

impl Api {
    /// Handles `Get`: returns the holders and waiters of a lock.
    pub async fn get(
        &self,
        message: proto::GetRequest,
        context: RequestContext,
    ) -> Result<proto::GetResponse, ApiError> {
        let work = async {
            let name = convert::name(&message.name)?;
            context.authorizer.may(Permission::See, name.as_str())?;
            let slots = convert::slots(message.slots, &name)?;

            let (mut response, outcome) = if slots > 1 {
                self.get_semaphore(&name, slots, &context.authorizer).await?
            } else {
                self.get_lock(&name, &context.authorizer).await?
            };
            let visibility = context.authorizer.visibility();
            self.add_blocking_waiters(&name, &mut response, visibility.as_deref()).await?;
            Ok((self.add_holder_metadata(&name, response).await, outcome))
        };
        self.serve(Rpc::Get, LimitedResource::Requests, &context, pin!(work)).await
    }

    async fn get_semaphore(
        &self,
        name: &LockName,
        slots: u32,
        authorizer: &CallerAuthorizer,
    ) -> HandlerResult<proto::GetResponse> {
        let waiters = self.router.waiters(name);
        let (holders, queue) =
            futures::join!(self.router.holders(name, slots), self.waiters_for(name, authorizer));
        let holders = holders?;

        let outcome = if holders.len() == slots as usize {
            RequestOutcome::Held
        } else {
            RequestOutcome::Free
        };
        let mut response = convert::holders(&holders, slots, waiters, queue.first);
        response.total_waiters = queue.waiters.max(response.waiters);
        Ok((response, outcome))
    }

    async fn get_lock(
        &self,
        name: &LockName,
        authorizer: &CallerAuthorizer,
    ) -> HandlerResult<proto::GetResponse> {
        let waiters = self.router.waiters(name);
        let (status, related, queue) = futures::join!(
            self.router.get(name),
            self.router.related_path_locks(name),
            self.waiters_for(name, authorizer)
        );
        let status = status?;
        let related = related?;

        let outcome =
            if status.held.is_some() { RequestOutcome::Held } else { RequestOutcome::Free };
        let hold_left = self.router.hold_left(name, &status);
        let is_released = status.is_released();

        let mut response = convert::holding(status, &related, waiters, queue.first);
        if let Some(proto::get_response::State::Held(held)) = &mut response.state {
            held.hold_left = hold_left.map(proto::proto_duration);
            held.released = is_released;
        }
        // An acquire would reveal that the name is blocked, but not by whom.
        if let Some(tree) = &mut response.tree
            && let Some(permissions) = authorizer.visibility()
            && !permissions.allow(Permission::See, &tree.name)
        {
            *tree = proto::TreeHolder::default();
        }
        response.total_waiters = queue.waiters.max(response.waiters);
        Ok((response, outcome))
    }
}
