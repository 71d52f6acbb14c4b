//! The benchmark client for redlockd's unary API. Every grant includes a fencing token.

use std::time::Duration;

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::granted::Fencing;
use redlockd::proto::{
    AcquireRequest, AcquireResponse, Granted, ReleaseOutcome, ReleaseRequest, ReleaseResponse,
    RenewRequest, RenewResponse, proto_duration, renew_response,
};
use redlockd_cluster::coordinator::lock_id::LockId;
use tokio::time::Instant;

use crate::Error;
use crate::rpc_client::{H2Client, RpcClient};
use crate::targets::client::{LockClient, LockOptions, ObservedLease, OperationError};
use crate::transport::ServerAddress;

/// The number of clients that share an HTTP/2 connection, as the tasks of one application process
/// would.
const CLIENTS_PER_CONNECTION: usize = 64;

/// The path of the `Acquire` method.
pub const ACQUIRE: &str = "/redlock.v1.LockService/Acquire";
const RENEW: &str = "/redlock.v1.LockService/Renew";
/// The path of the `Release` method.
pub const RELEASE: &str = "/redlock.v1.LockService/Release";

/// A benchmark client that acquires and releases locks with unary calls over the transport `C`.
pub struct UnaryClient<C = H2Client> {
    caller: C,
    options: LockOptions,
}

/// Connects `count` clients and distributes them evenly among the proxies.
pub async fn clients<C: RpcClient>(
    proxies: &[ServerAddress],
    count: usize,
    options: LockOptions,
) -> Result<Vec<UnaryClient<C>>, Error> {
    let mut per_proxy = Vec::new();
    for proxy in proxies {
        per_proxy.push(connect_clients(proxy, count.div_ceil(proxies.len())).await?.into_iter());
    }

    Ok((0..count)
        .filter_map(|index| per_proxy[index % proxies.len()].next())
        .map(|caller| UnaryClient::new(caller, options))
        .collect())
}

/// Creates `clients` RPC clients for `server`, with one connection for every 64 of them.
pub async fn connect_clients<C: RpcClient>(
    server: &ServerAddress,
    clients: usize,
) -> Result<Vec<C>, Error> {
    let mut connections = Vec::new();
    while connections.len() < clients {
        let shared = C::connect(server).await?;
        connections.resize(clients.min(connections.len() + CLIENTS_PER_CONNECTION), shared);
    }
    Ok(connections)
}

impl<C> UnaryClient<C> {
    /// Creates a lock client from an RPC client that is connected to a proxy.
    pub fn new(caller: C, options: LockOptions) -> Self {
        Self { caller, options }
    }
}

/// Builds the acquire request that both unary calls and sessions use.
pub fn request(name: &str, options: LockOptions) -> AcquireRequest {
    let wait = if options.wait.is_zero() { None } else { Some(proto_duration(options.wait)) };
    AcquireRequest {
        name: name.to_owned(),
        ttl: Some(proto_duration(options.ttl)),
        wait,
        ..AcquireRequest::default()
    }
}

impl<C: RpcClient> LockClient for UnaryClient<C> {
    /// The lock ID from the grant.
    type Held = String;

    async fn acquire(&mut self, name: &str) -> Result<(String, ObservedLease), OperationError> {
        let sent = Instant::now();
        let response: Result<AcquireResponse, _> =
            self.caller.call(ACQUIRE, request(name, self.options)).await;
        let response =
            response.map_err(|status| OperationError::from_status("acquire", &status))?;

        let grant = granted(response.outcome, self.options)?;
        Ok((
            grant.lock_id,
            ObservedLease {
                expires_at: sent + grant.served_for + grant.validity,
                token: Some(grant.token),
            },
        ))
    }

    async fn renew(&mut self, lock_id: &String) -> Result<Option<Instant>, OperationError> {
        let sent = Instant::now();
        let ttl = Some(proto_duration(self.options.ttl));
        let request = RenewRequest { lock_id: lock_id.clone(), ttl, ..Default::default() };
        let response: Result<RenewResponse, _> = self.caller.call(RENEW, request).await;

        match response.map_err(|status| OperationError::from_status("renew", &status))?.outcome {
            Some(renew_response::Outcome::Renewed(renewed)) => {
                Ok(Some(sent + or_zero(renewed.served_for) + or_zero(renewed.validity)))
            }
            Some(renew_response::Outcome::Lost(_)) => Err(OperationError::not_held("renew")),
            None => Err(OperationError::invalid_response("renew: the response has no outcome")),
        }
    }

    fn lock_id(&self, held: &String) -> Option<LockId> {
        LockId::decode(held).ok()
    }

    async fn release(&mut self, lock_id: String) -> Result<(), OperationError> {
        let response: Result<ReleaseResponse, _> =
            self.caller.call(RELEASE, ReleaseRequest { lock_id, ..Default::default() }).await;
        let response =
            response.map_err(|status| OperationError::from_status("release", &status))?;
        check_released(response.outcome())
    }
}

/// A grant whose fencing token, validity and service time have been validated.
#[derive(Debug, PartialEq)]
struct ValidatedGrant {
    lock_id: String,
    token: u64,
    validity: Duration,
    served_for: Duration,
}

/// Extracts and validates the grant from an acquire outcome. Fails if the lock is contended or the
/// response is invalid.
fn granted(
    outcome: Option<Outcome>,
    options: LockOptions,
) -> Result<ValidatedGrant, OperationError> {
    let granted = match outcome {
        Some(Outcome::Granted(granted)) => granted,
        Some(Outcome::Contended(_)) => return Err(OperationError::contended()),
        None => {
            return Err(OperationError::invalid_response("acquire: the response has no outcome"));
        }
    };

    let Granted { lock_id, fencing, validity, served_for, .. } = granted;
    let Some(Fencing::FencingToken(token)) = fencing else {
        return Err(OperationError::invalid_response("acquire: the grant has no fencing token"));
    };
    let validity = check_validity(validity, options)?;
    match served_for.and_then(|time| Duration::try_from(time).ok()) {
        Some(served_for) => Ok(ValidatedGrant { lock_id, token, validity, served_for }),
        None => Err(OperationError::invalid_response(
            "acquire: the grant has no valid served_for duration",
        )),
    }
}

/// Converts a duration of the API. A missing or negative one is zero.
pub fn or_zero(duration: Option<prost_types::Duration>) -> Duration {
    duration.and_then(|time| Duration::try_from(time).ok()).unwrap_or_default()
}

/// Returns a grant's validity. Fails unless it is positive and at most the requested TTL.
pub fn check_validity(
    validity: Option<prost_types::Duration>,
    options: LockOptions,
) -> Result<Duration, OperationError> {
    match validity.and_then(|time| Duration::try_from(time).ok()) {
        Some(validity) if validity > Duration::ZERO && validity <= options.ttl => Ok(validity),
        None => Err(OperationError::invalid_response("acquire: the grant has no validity")),
        Some(validity) => Err(OperationError::invalid_response(format!(
            "acquire: the grant's validity {validity:?} must be positive and at most the requested \
             TTL of {:?}",
            options.ttl
        ))),
    }
}

/// Returns an error unless the outcome confirms that a held lock was released.
pub fn check_released(outcome: ReleaseOutcome) -> Result<(), OperationError> {
    match outcome {
        ReleaseOutcome::Released => Ok(()),
        ReleaseOutcome::NotHeld => Err(OperationError::not_held("release")),
        ReleaseOutcome::Unspecified => {
            Err(OperationError::invalid_response("release: the response has no outcome"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::targets::client::ErrorClass;

    const OPTIONS: LockOptions = LockOptions { ttl: Duration::from_secs(1), wait: Duration::ZERO };

    fn grant(validity_ms: u64, fencing: Option<Fencing>) -> Option<Outcome> {
        let [validity, served_for] =
            [validity_ms, 1].map(|ms| Some(proto_duration(Duration::from_millis(ms))));
        Some(Outcome::Granted(Granted {
            lock_id: "id".to_owned(),
            fencing,
            validity,
            served_for,
            ..Granted::default()
        }))
    }

    #[test]
    fn a_grant_counts_only_with_a_token_and_some_validity() {
        let token = Some(Fencing::FencingToken(5));
        let good = granted(grant(900, token.clone()), OPTIONS).unwrap();
        assert_eq!((good.token, good.validity), (5, Duration::from_millis(900)));
        assert!(granted(grant(1000, token.clone()), OPTIONS).is_ok());
        for bad in [grant(0, token.clone()), grant(1001, token), grant(900, None), None] {
            assert_eq!(
                granted(bad.clone(), OPTIONS).unwrap_err().class,
                ErrorClass::Violation,
                "{bad:?}"
            );
        }
    }

    #[test]
    fn contended_lock_is_not_a_violation() {
        let failure = granted(Some(Outcome::Contended(Default::default())), OPTIONS).unwrap_err();
        assert_eq!(failure.class, ErrorClass::Contended);
        assert_eq!(check_released(ReleaseOutcome::NotHeld).unwrap_err().kind, "release: not held");
        assert!(check_released(ReleaseOutcome::Released).is_ok());
    }
}
