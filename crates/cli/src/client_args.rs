//! Sends a call to the first proxy that can serve it, and prints the result in the chosen format.

use std::time::Duration;

use clap::{Args, ValueEnum};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use redlock_client::address::{Calls, Proxy};
use redlock_client::connection::{self, OnClose, OpenError};
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::{ReleaseOutcome, ReleaseRequest, ReleaseResponse};
use tonic::{Response, Status};

use crate::error::{CliError, ExitCode, is_unanswered};
use crate::json::JsonObject;
use crate::output::{self, WriteOutcome};
use crate::retry::{Attempt, Retry, call_in_turn};
use crate::server_options::ServerOptions;

/// Time allowed for a proxy to answer a request. Any time spent waiting for a lock is added to it.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Connection and output options shared by the client commands.
#[derive(Args, Clone, Debug)]
pub struct ClientArgs {
    #[command(flatten)]
    pub(crate) servers: ServerOptions,
    /// Output format; json prints one object per line, with durations in milliseconds
    #[arg(global = true, short, long, value_enum, default_value = "text", value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
}

/// Output format selected with `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    Text,
    Json,
}

impl ClientArgs {
    /// Connects to all proxies concurrently. Returns each address with its connection or error.
    pub(crate) async fn connect_all(
        &self,
        timeout: Duration,
    ) -> Result<Vec<(String, Result<Calls, OpenError>)>, CliError> {
        if let Some(error) = self.servers.credential_error() {
            return Err(error);
        }

        let proxies = self.servers.proxies()?;
        let connections =
            proxies.iter().map(async |proxy| (proxy.to_string(), calls(proxy, timeout).await));
        Ok(join_all(connections).await)
    }

    /// Connects to the first reachable proxy. `timeout` applies to every call on the connection.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<Calls, CliError> {
        let keep = async |calls| Ok(Response::new(calls));
        Ok(self.call_from(0, Retry::Never, timeout, keep).await?.1)
    }

    /// Sends a unary gRPC call to the first proxy that can serve it. Skips any proxy that has no
    /// quorum, closes the connection or times out, so the call must be safe to repeat.
    pub(crate) async fn call<T>(
        &self,
        call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
    ) -> Result<T, CliError> {
        let (_, response) = self.call_from(0, Retry::Never, REQUEST_TIMEOUT, call).await?;
        Ok(response)
    }

    /// Sends a unary call like [`Self::call`], but starts at the proxy with index `first`.
    ///
    /// Returns the index of the proxy that served the call, and its response.
    pub(crate) async fn call_from<T>(
        &self,
        first: usize,
        retry: Retry,
        timeout: Duration,
        call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
    ) -> Result<(usize, T), CliError> {
        let attempt = Attempt { timeout, on_close: OnClose::Reset };
        call_in_turn(&self.servers, first, retry, attempt, call).await
    }

    /// Sends a release like [`Self::call`].
    pub(crate) async fn release(
        &self,
        request: ReleaseRequest,
    ) -> Result<ReleaseResponse, CliError> {
        self.release_from(0, Retry::Never, REQUEST_TIMEOUT, request).await
    }

    /// Sends a release like [`Self::call_from`]. Unlike other calls, it may arrive after this
    /// process has exited.
    pub(crate) async fn release_from(
        &self,
        first: usize,
        retry: Retry,
        timeout: Duration,
        request: ReleaseRequest,
    ) -> Result<ReleaseResponse, CliError> {
        let attempt = Attempt { timeout, on_close: OnClose::Deliver };
        let mut unanswered = None;
        let release = async |calls| {
            let result = LockServiceClient::new(calls).release(request.clone()).await;
            if let Err(status) = &result
                && is_unanswered(status)
            {
                unanswered = Some(status.clone());
            }
            result
        };
        let (_, response) = call_in_turn(&self.servers, first, retry, attempt, release).await?;

        match unanswered {
            // The earlier call may have released the lease, so this response shows no loss.
            Some(status) if response.outcome() == ReleaseOutcome::NotHeld => Err(status.into()),
            _ => Ok(response),
        }
    }

    /// Sends a read-only call to all proxies at once, and returns the first successful response.
    ///
    /// Without one, returns a proxy's error, or else that of a failed connection. Returns `None` if
    /// all proxies are silent for `time_limit`.
    pub(crate) async fn call_all<T>(
        &self,
        time_limit: Duration,
        call: impl AsyncFn(Calls) -> Result<Response<T>, Status>,
    ) -> Option<Result<T, CliError>> {
        let proxies = match self.servers.proxies() {
            Ok(proxies) => proxies,
            Err(error) => return Some(Err(error)),
        };
        let attempts = proxies.iter().map(async |proxy| {
            let calls = calls(proxy, REQUEST_TIMEOUT).await;
            Ok(call(calls.map_err(|why| (proxy, why))?).await)
        });
        let results = attempts.collect::<FuturesUnordered<_>>();
        let mut results = std::pin::pin!(results.take_until(tokio::time::sleep(time_limit)));

        let mut failures = OpenError::default();
        let mut errors = Vec::new();
        while let Some(result) = results.next().await {
            match result {
                Ok(Ok(response)) => return Some(Ok(response.into_inner())),
                Ok(Err(status)) => errors.push(CliError::from(status)),
                Err((proxy, why)) => failures = failures.and(proxy, why),
            }
        }

        if !failures.text.is_empty() {
            errors.push(self.servers.connect_error(failures));
        }
        // A denial or a rate limit shows that there is no outage.
        errors.into_iter().min_by_key(|error| error.code == ExitCode::UNAVAILABLE).map(Err)
    }

    pub(crate) fn try_print(
        &self,
        answer: JsonObject,
        text: impl FnOnce() -> String,
    ) -> Result<WriteOutcome, CliError> {
        match self.output {
            OutputFormat::Json => output::objects([answer.into()]),
            OutputFormat::Text => output::lines(&text()),
        }
        .map_err(CliError::output)
    }

    /// Prints the result of an operation that has already taken effect, as text or JSON.
    ///
    /// A write error is reported on stderr. It does not change the exit code, because the exit code
    /// also conveys the operation's result.
    pub(crate) fn print(&self, answer: JsonObject, text: impl FnOnce() -> String) {
        if let Err(error) = self.try_print(answer, text) {
            output::note(error);
        }
    }
}

async fn calls(proxy: &Proxy, timeout: Duration) -> Result<Calls, OpenError> {
    connection::open(proxy, timeout, OnClose::Reset).await
}
