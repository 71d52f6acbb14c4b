//! Read-only calls that need no session. Each goes to the first proxy that can answer it.

use std::time::Duration;

use redlock_proto::get_response::State;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::{GetRequest, Holder, duration};
use tonic::{Code, Response, Status};

use crate::address::Calls;
use crate::outcome::AcquireError;
use crate::{Client, clock, next_proxy_round, session};

/// A period during which a lock stays unavailable, even if its holder has exited.
///
/// For example, [`at_most_every`](crate::LockRequest::at_most_every) creates a hold.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hold {
    /// Time for which the lock will remain unavailable.
    pub left: Duration,
    /// Reason that the holder gave, or an empty string.
    pub reason: String,
}

impl Client {
    /// Returns the [`Hold`] that keeps the lock `name` unavailable, or `None` if the lock is free
    /// or has only an ordinary lease. Call it after [`AcquireError::Contended`] to explain the
    /// refusal.
    pub async fn hold(&self, name: impl Into<String>) -> Result<Option<Hold>, AcquireError> {
        let Some(holder) = self.holder(name.into()).await? else { return Ok(None) };
        if holder.hold_left.is_none() {
            return Ok(None);
        }
        Ok(Some(Hold { left: duration(holder.hold_left), reason: holder.reason }))
    }

    pub(super) async fn holder(&self, name: String) -> Result<Option<Holder>, AcquireError> {
        if let Some(fake) = &self.0.fake {
            return fake.holder(&name);
        }

        let request = GetRequest { name, ..Default::default() };
        let query = self.query(|mut service| {
            let request = request.clone();
            async move { service.get(request).await }
        });
        match query.await?.state {
            Some(State::Held(holder)) => Ok(Some(holder)),
            _ => Ok(None),
        }
    }

    /// Makes a unary call at each proxy in turn, until one answers or the retry timeout
    /// (`patience`) has passed.
    pub(super) async fn query<T, F>(
        &self,
        call: impl Fn(LockServiceClient<Calls>) -> F,
    ) -> Result<T, AcquireError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let shared = &self.0;
        let deadline = clock::now() + shared.retry_timeout;
        loop {
            let mut failures = Vec::new();
            for proxy in &shared.proxies {
                let status = match session::call(proxy, &call, shared.open_timeout).await {
                    Ok(response) => return Ok(response),
                    Err(status) => status,
                };

                let message = status.message().to_owned();
                match status.code() {
                    Code::InvalidArgument => return Err(AcquireError::Invalid(message)),
                    Code::PermissionDenied | Code::Unauthenticated => {
                        return Err(AcquireError::NotAllowed(message));
                    }
                    _ => failures.push(format!("{proxy}: {message}")),
                }
            }

            let retry_at = next_proxy_round();
            if retry_at >= deadline {
                return Err(AcquireError::unavailable(failures.join("; "), None));
            }
            clock::sleep_until(retry_at).await;
        }
    }
}
