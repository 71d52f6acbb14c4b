//! Sends a call to one proxy after another, and repeats it during an outage or under a rate limit.

use std::time::Duration;

use redlock_client::address::Calls;
use redlock_client::connection::{self, OnClose, OpenError};
use redlock_types::clock;
use tonic::{Code, Response, Status};
use tonic_types::StatusExt;

use crate::outage_notice::OutageNotice;
use crate::{CliError, ExitCode, ServerOptions};

/// How long to keep retrying a call.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for one attempt, after which the next proxy is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay after the first attempt, which doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How long to wait for a rate limit. The lowest limit admits one request per second.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay between two rounds of [`Retry::Wait`].
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// The length from which a failed round of calls counts as an outage from its start.
///
/// A proxy reports that it has no quorum only when a request's wait ends. A shorter round may have
/// been an ordinary wait that a restart of the proxy has interrupted.
const LONG_ROUND: Duration = Duration::from_secs(10);

/// The rule for repeating a round in which no proxy has served a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    Never,
    /// Repeats it for up to `wait`, and reports a lasting outage unless `is_quiet` is set.
    Wait {
        wait: Duration,
        is_quiet: bool,
    },
    /// Repeats it for [`RETRY_TIMEOUT`] beyond `wait` with growing delays, also under a rate limit.
    Backoff {
        wait: Duration,
    },
}

/// The limits of a call at one proxy.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) timeout: Duration,
    pub(crate) on_close: OnClose,
}

/// Sends a call that is safe to repeat, and retries transient errors as the client library does.
pub(crate) async fn call<T>(
    servers: &ServerOptions,
    call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
) -> Result<T, CliError> {
    call_with_wait(servers, Duration::ZERO, call).await
}

/// Sends a call as [`call`] does, and retries it for `wait` longer.
pub(crate) async fn call_with_wait<T>(
    servers: &ServerOptions,
    wait: Duration,
    call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
) -> Result<T, CliError> {
    let attempt = Attempt { timeout: ATTEMPT_TIMEOUT, on_close: OnClose::Reset };
    Ok(call_in_turn(servers, 0, Retry::Backoff { wait }, attempt, call).await?.1)
}

/// Sends a call to each proxy in turn, from the index `first`, until one serves it. Returns that
/// proxy's index and its response.
pub(crate) async fn call_in_turn<T>(
    servers: &ServerOptions,
    first: usize,
    retry: Retry,
    attempt: Attempt,
    mut call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
) -> Result<(usize, T), CliError> {
    let proxies = servers.proxies()?;
    connection::prefetch_fallbacks(&proxies);
    let is_transient = |error: &CliError| {
        error.needs_another_proxy()
            || (matches!(retry, Retry::Backoff { .. }) && error.code == ExitCode::TEMPORARY)
    };

    let started = clock::now();
    let mut backoff = MIN_BACKOFF;
    let mut notice = OutageNotice::new();
    loop {
        let round_start = clock::now();
        let mut failures = OpenError::default();
        let mut first_refusal = None;
        for (index, proxy) in proxies.iter().enumerate().cycle().skip(first).take(proxies.len()) {
            match connection::open(proxy, attempt.timeout, attempt.on_close).await {
                Err(failure) => failures = failures.and(proxy, failure),
                Ok(calls) => match call(calls).await.map_err(CliError::from) {
                    Ok(response) => return Ok((index, response.into_inner())),
                    Err(error) if is_transient(&error) => {
                        first_refusal = first_refusal.or(Some(error))
                    }
                    Err(error) => return Err(error),
                },
            }
        }

        let error = first_refusal.unwrap_or_else(|| servers.connect_error(failures));
        let (delay, time_limit) = match retry {
            Retry::Never => return Err(error),
            Retry::Wait { wait, .. } => (RECONNECT_INTERVAL, wait),
            Retry::Backoff { wait } => (with_jitter(backoff), wait.saturating_add(RETRY_TIMEOUT)),
        };
        let now = clock::now();
        if now + delay - started >= time_limit {
            return Err(error);
        }

        if let Retry::Wait { is_quiet: false, .. } = retry {
            let since = if now - round_start >= LONG_ROUND { round_start } else { now };
            notice.on_failure(since, format_args!("retrying until --wait ends: {error}"));
        }
        clock::sleep_until(now + delay).await;
        backoff = MAX_BACKOFF.min(2 * backoff);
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
