//! Retries calls during a short outage or under a rate limit, as the client library does.

use std::time::Duration;

use redlock_client::address::Calls;
use redlock_types::clock;
use tonic::{Code, Response, Status};
use tonic_types::StatusExt;

use crate::client_args::{OutputFormat, Retry};
use crate::{CliError, ClientArgs, ExitCode, ServerOptions};

/// How long to keep retrying a call.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for one attempt, after which the next proxy is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay after the first attempt, which doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How long to wait for a rate limit. The lowest limit admits one request per second.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a call that is safe to repeat. After a transient error, retries it at the next proxy.
pub(crate) async fn call<T>(
    servers: &ServerOptions,
    mut call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
) -> Result<T, CliError> {
    let client = ClientArgs { servers: servers.clone(), output: OutputFormat::Text };
    let deadline = clock::now() + RETRY_TIMEOUT;
    let mut delay = MIN_BACKOFF;
    let mut proxy = 0;

    loop {
        let error = match client.call_from(proxy, Retry::NEVER, ATTEMPT_TIMEOUT, &mut call).await {
            Ok((_, response)) => return Ok(response),
            Err(error) => error,
        };

        let retry_at = clock::now() + with_jitter(delay);
        let is_transient = matches!(error.code, ExitCode::UNAVAILABLE | ExitCode::TEMPORARY);
        if !is_transient || retry_at >= deadline {
            return Err(error);
        }

        clock::sleep_until(retry_at).await;
        delay = MAX_BACKOFF.min(2 * delay);
        proxy += 1;
    }
}

/// Repeats a call for a short time while a rate limit rejects it. A rejected call has no effect.
pub(crate) async fn while_rate_limited<T>(
    mut call: impl AsyncFnMut() -> Result<Response<T>, Status>,
) -> Result<T, Status> {
    let deadline = clock::now() + RATE_LIMIT_TIMEOUT;

    loop {
        let status = match call().await {
            Err(status) if status.code() == Code::ResourceExhausted => status,
            result => return result.map(Response::into_inner),
        };

        let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let retry_at =
            delay.map(|delay| clock::now() + delay.clamp(MIN_BACKOFF, RATE_LIMIT_TIMEOUT));
        match retry_at {
            Some(retry_at) if retry_at < deadline => clock::sleep_until(retry_at).await,
            _ => return Err(status),
        }
    }
}

/// Returns a random time from half of `delay` to all of it.
#[expect(clippy::disallowed_methods, reason = "a command has no `Env` to supply randomness")]
fn with_jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(0.5..=1.0))
}
