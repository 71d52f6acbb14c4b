//! The `Get` handler, which reports the holders and waiters of one lock.

use std::pin::pin;

use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_engine::permissions::Permission;

use super::convert;
use super::error::ApiError;
use super::handle::{Api, RequestContext};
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
            let (queue, waiters) =
                (self.waiters_for(&name, &context.authorizer), self.coordinator.waiters(&name));
            if slots > 1 {
                let (holders, queue) =
                    futures::join!(self.coordinator.holders(&name, slots), queue);
                let holders = holders?;
                let outcome = if holders.len() == slots as usize {
                    RequestOutcome::Held
                } else {
                    RequestOutcome::Free
                };
                let answer = convert::holders(&holders, slots, waiters, queue.first);
                let answer = proto::GetResponse {
                    total_waiters: queue.waiters.max(answer.waiters),
                    ..answer
                };
                return Ok((self.add_holder_metadata(&name, answer).await, outcome));
            }
            let (holding, around, queue) = futures::join!(
                self.coordinator.get(&name),
                self.coordinator.related_path_locks(&name),
                queue
            );
            let (holding, mut around) = (holding?, around?);
            around.above.take_if(|(above, _)| {
                context.authorizer.may(Permission::See, above.as_str()).is_err()
            });
            let outcome =
                if holding.held.is_some() { RequestOutcome::Held } else { RequestOutcome::Free };
            let (hold_left, is_released) =
                (self.coordinator.hold_left(&name, &holding), holding.is_released());
            let mut answer = convert::holding(holding, &around, waiters, queue.first);
            if let Some(proto::get_response::State::Held(held)) = &mut answer.state {
                (held.hold_left, held.released) =
                    (hold_left.map(proto::proto_duration), is_released);
            }
            let answer =
                proto::GetResponse { total_waiters: queue.waiters.max(answer.waiters), ..answer };
            Ok((self.add_holder_metadata(&name, answer).await, outcome))
        };
        self.serve(Rpc::Get, LimitedResource::Requests, &context, pin!(work)).await
    }
}
