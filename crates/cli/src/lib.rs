//! Client subcommands of `redlockd`, one module each, and their shared options and exit codes.
//!
//! These commands depend only on the protobuf API and the client library, not on proxy internals.
//!
//! This crate is internal to redlockd. Only the items that the `redlockd` crate re-exports are
//! stable.

#![deny(clippy::print_stdout, clippy::print_stderr)]
#![warn(unreachable_pub)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use std::fmt;
use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use futures::future::join_all;
use redlock_client::address::{Calls, ConnectError, Credentials, Proxy, reason};
use redlock_types::clock;
use redlock_types::text;
use redlock_types::tls_error::{self, TlsOptionNames};
use tonic::{Code, Response, Status, TimeoutExpired};
use tonic_types::StatusExt;

use crate::json::JsonObject;
use crate::output::WriteOutcome;

pub mod acquire;
mod calendar;
mod confirm_primary_stopped;
mod data_loss_policy;
pub mod duration_flag;
pub mod get;
pub mod groups;
pub mod history;
pub mod hold;
mod hold_lookup;
#[doc(hidden)]
pub mod job;
mod json;
pub mod list;
mod lock_args;
mod marker;
pub mod nodes;
pub mod output;
#[doc(hidden)]
pub mod platform;
pub mod release;
pub mod renew;
mod retry;
pub mod revoke;
pub mod run;
pub mod settings;
mod table;
#[cfg(test)]
mod test_support;
pub mod text_width;
pub mod top;
#[doc(hidden)]
pub mod unhold;
pub mod waits;
pub mod watch;
pub mod whoami;

/// Process exit code of a client command. Codes from 64 to 77 follow `sysexits.h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExitCode(pub u8);

impl ExitCode {
    /// The command succeeded.
    pub const DONE: Self = Self(0);
    /// Another client holds the lock, or the lease to renew, release or revoke is not held.
    pub const CONFLICT: Self = Self(1);
    /// The command line or one of its values is invalid.
    pub const USAGE: Self = Self(64);
    /// No proxy is reachable, or the proxy cannot serve the request now.
    pub const UNAVAILABLE: Self = Self(69);
    /// An internal error occurred, or the output could not be written.
    pub const SOFTWARE: Self = Self(70);
    /// The failure is temporary and the command can be retried later.
    pub const TEMPORARY: Self = Self(75);
    /// Authentication failed or permission was denied.
    pub const NOT_ALLOWED: Self = Self(77);
}

/// A failed command's message for stderr and its exit code.
#[derive(Debug)]
pub struct CliError {
    text: String,
    /// Exit code for the process.
    pub code: ExitCode,
    /// The request field that the proxy rejected, if its status names one.
    invalid_field: Option<String>,
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl CliError {
    fn new(code: ExitCode, text: String) -> Self {
        Self { text, code, invalid_field: None }
    }

    fn usage(text: impl Into<String>) -> Self {
        Self::new(ExitCode::USAGE, text.into())
    }

    /// Creates an error for output that could not be written.
    fn output(text: String) -> Self {
        Self::new(ExitCode::SOFTWARE, text)
    }
}

impl From<Status> for CliError {
    fn from(status: Status) -> Self {
        if let Some(text) = describe_transport_failure(&status) {
            return Self::new(ExitCode::UNAVAILABLE, text);
        }

        let code = match status.code() {
            Code::InvalidArgument => ExitCode::USAGE,
            Code::Unavailable => ExitCode::UNAVAILABLE,
            Code::ResourceExhausted | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => {
                ExitCode::TEMPORARY
            }
            Code::Unauthenticated | Code::PermissionDenied => ExitCode::NOT_ALLOWED,
            Code::FailedPrecondition => ExitCode::CONFLICT,
            _ => ExitCode::SOFTWARE,
        };
        let text = format!("{}: {}", code_name(status.code()), with_flag_names(status.message()));
        Self { text, code, invalid_field: invalid_field(&status) }
    }
}

fn invalid_field(status: &Status) -> Option<String> {
    let violations = status.get_details_bad_request()?.field_violations;
    violations.into_iter().next().map(|violation| violation.field)
}

/// Describes a call that failed between this client and the proxy. Returns `None` for a timeout,
/// and for a status that the proxy sent.
fn describe_transport_failure(status: &Status) -> Option<String> {
    // Tonic reports an HTML error page as a bad compression flag, without a typed error. Such a
    // page means that an intermediary ended the call with an HTTP status.
    if status.code() == Code::Internal && status.message().contains("compression flag") {
        let text = "the response did not come from redlockd; check whether a load balancer or \
            reverse proxy is closing long-running requests";
        return Some(text.to_owned());
    }

    // A status with a source error comes from the local transport, not from the proxy.
    let source = std::error::Error::source(status)?;
    let why = reason(source);

    // With TLS 1.3, a rejected client certificate is reported only after the handshake.
    if let Some(remedy) = tls_error::remedy(&why, &TLS_FLAGS) {
        return Some(format!("{why}; {remedy}"));
    }

    let mut causes = std::iter::successors(Some(source), |cause| cause.source());
    let is_timeout = causes.any(|cause| cause.is::<TimeoutExpired>());
    if matches!(status.code(), Code::Unknown | Code::Cancelled | Code::Internal) && !is_timeout {
        return Some(format!("the connection closed without a response ({why}); {CLOSED_REMEDY}"));
    }
    None
}

/// Replaces the API constant `TOKEN_REQUIREMENT_BEST_EFFORT` in a proxy's error message with the
/// equivalent flag, `--best-effort-token`.
fn with_flag_names(message: &str) -> String {
    message
        .replace(redlock_proto::TokenRequirement::BestEffort.as_str_name(), "--best-effort-token")
}

fn code_name(code: Code) -> String {
    let mut name = String::new();
    for character in format!("{code:?}").chars() {
        if !name.is_empty() && character.is_uppercase() {
            name.push('_');
        }
        name.extend(character.to_uppercase());
    }
    name
}

/// The size limit for a lock ID on standard input. The ID of a multi-name lease is the longest.
const MAX_STDIN_BYTES: u64 = 1024 * 1024;

const DEFAULT_SERVER: &str = "http://127.0.0.1:50051";

/// Command-line options for proxy addresses and client credentials.
#[derive(Args, Clone, Debug)]
pub struct ServerOptions {
    /// Proxy address (http://, https:// or unix:/path). With a comma-separated list, the first
    /// proxy that can serve the request is used
    #[arg(global = true, long = "server", env = "REDLOCKD_SERVER", hide_env_values = true, default_value = DEFAULT_SERVER, value_name = "URL")]
    written: Vec<String>,
    #[command(flatten)]
    credentials: CredentialOptions,
}

/// Command-line options for TLS and authentication, which `redlockd-bench` also uses.
#[doc(hidden)]
#[derive(Args, Clone, Debug, Default)]
pub struct CredentialOptions {
    /// PEM file with the CA certificates used to verify https:// proxies [default: the system's
    /// CAs]
    #[arg(global = true, long, env = "REDLOCKD_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// PEM file with the client certificate, for proxies that require authentication
    #[arg(global = true, long, env = "REDLOCKD_CERT_FILE", value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// PEM file with the private key of the client certificate
    #[arg(
        global = true,
        long,
        env = "REDLOCKD_KEY_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    key_file: Option<PathBuf>,
    /// File with the bearer token, for proxies that require authentication
    #[arg(
        global = true,
        long,
        env = "REDLOCKD_TOKEN_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    token_file: Option<PathBuf>,
    /// Host name to verify the proxy's certificate against [default: the host of --server]
    #[arg(global = true, long, env = "REDLOCKD_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,
}

impl CredentialOptions {
    /// Returns the client credentials and TLS settings.
    pub fn credentials(&self) -> Credentials {
        Credentials {
            ca_file: self.ca_file.clone(),
            cert_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
            token_file: self.token_file.clone(),
            server_name: self.server_name.clone().filter(|name| !name.is_empty()),
        }
    }
}

impl ServerOptions {
    fn credentials(&self) -> Credentials {
        self.credentials.credentials()
    }

    fn list(&self) -> Vec<String> {
        let servers: Vec<String> =
            self.written.iter().flat_map(|list| text::entries(list)).map(str::to_owned).collect();
        // The list may consist only of separators.
        if servers.is_empty() { vec![DEFAULT_SERVER.to_owned()] } else { servers }
    }
}

/// Connection and output options shared by the client commands.
#[derive(Args, Clone, Debug)]
pub struct ClientArgs {
    #[command(flatten)]
    servers: ServerOptions,
    /// Output format; json prints one object per line, with durations in milliseconds
    #[arg(global = true, short, long, value_enum, default_value = "text", value_name = "FORMAT")]
    output: OutputFormat,
}

/// Output format selected with `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    Text,
    Json,
}

/// Delay between connection attempts while no proxy is reachable.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// The number of refused rounds after which a waiting command prints the error.
///
/// A restart causes fewer, but a wrong TLS setting would otherwise go unreported for the whole wait.
const REFUSALS_BEFORE_NOTE: u64 = 25;

impl ClientArgs {
    fn proxies(&self) -> Result<Vec<Proxy>, CliError> {
        let servers = self.servers.list();
        let credentials = Arc::new(self.servers.credentials());
        let proxies = servers.iter().map(|url| Proxy::parse(url, &credentials));
        proxies.collect::<Result<Vec<_>, _>>().map_err(connect_error)
    }

    /// Connects to all proxies concurrently. Returns each address with its connection or error.
    async fn connect_all(
        &self,
        timeout: Duration,
    ) -> Result<Vec<(String, Result<Calls, String>)>, CliError> {
        let proxies = self.proxies()?;
        let connections =
            proxies.iter().map(async |proxy| (proxy.to_string(), calls(proxy, timeout).await));
        Ok(join_all(connections).await)
    }

    /// Connects to the first reachable proxy, retrying for up to `wait`. `timeout` applies to every
    /// call on the connection.
    async fn connect(&self, wait: Duration, timeout: Duration) -> Result<Calls, CliError> {
        let proxies = self.proxies()?;
        let ends = clock::now().checked_add(wait);

        loop {
            let mut failures = Vec::new();
            for proxy in &proxies {
                match calls(proxy, timeout).await {
                    Ok(calls) => return Ok(calls),
                    Err(why) => failures.push(format!("{proxy}: {why}")),
                }
            }

            if ends.is_some_and(|ends| clock::now() + RECONNECT_INTERVAL >= ends) {
                return Err(connect_error(ConnectError::Unreachable(failures.join("; "))));
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// Sends a unary gRPC call to the first proxy that can serve it. Skips any proxy that has no
    /// quorum or closes the connection.
    async fn call<T>(
        &self,
        call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
    ) -> Result<T, CliError> {
        let (_, response) = self.call_from(0, Duration::ZERO, REQUEST_TIMEOUT, call).await?;
        Ok(response)
    }

    /// Sends a unary call like [`Self::call`], but starts at the proxy with index `first`.
    ///
    /// Retries for up to `wait` while no proxy can serve it. Returns the index of the proxy that
    /// served the call, and its response.
    async fn call_from<T>(
        &self,
        first: usize,
        wait: Duration,
        timeout: Duration,
        mut call: impl AsyncFnMut(Calls) -> Result<Response<T>, Status>,
    ) -> Result<(usize, T), CliError> {
        let proxies = self.proxies()?;
        let ends = clock::now().checked_add(wait);
        let mut refusals = 0;

        loop {
            let mut failures = Vec::new();
            let mut first_refusal = None;
            let rotated = proxies.iter().enumerate().cycle().skip(first).take(proxies.len());
            for (index, proxy) in rotated {
                let calls = match calls(proxy, timeout).await {
                    Ok(calls) => calls,
                    Err(why) => {
                        failures.push(format!("{proxy}: {why}"));
                        continue;
                    }
                };

                match call(calls).await.map_err(CliError::from) {
                    Ok(response) => return Ok((index, response.into_inner())),
                    Err(error) if error.code == ExitCode::UNAVAILABLE => {
                        first_refusal.get_or_insert(error);
                    }
                    Err(error) => return Err(error),
                }
            }

            if ends.is_some_and(|ends| clock::now() + RECONNECT_INTERVAL >= ends) {
                let unreachable = || connect_error(ConnectError::Unreachable(failures.join("; ")));
                return Err(first_refusal.unwrap_or_else(unreachable));
            }

            if let Some(refusal) = first_refusal {
                refusals += 1;
                if refusals == REFUSALS_BEFORE_NOTE {
                    output::note(format_args!("retrying until --wait ends: {refusal}"));
                }
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    fn try_print(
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
    fn print(&self, answer: JsonObject, text: impl FnOnce() -> String) {
        if let Err(error) = self.try_print(answer, text) {
            output::note(error);
        }
    }
}

async fn calls(proxy: &Proxy, timeout: Duration) -> Result<Calls, String> {
    let endpoint = proxy.endpoint()?.connect_timeout(Duration::from_secs(5)).timeout(timeout);
    let channel = endpoint.connect().await.map_err(|error| reason(&error))?;
    proxy.calls(channel)
}

/// The advice in the error message for a server that accepts a connection and then closes it.
const CLOSED_REMEDY: &str =
    "use https:// for a proxy with TLS and http:// for one without, and check the proxy's log";

const TLS_FLAGS: TlsOptionNames = TlsOptionNames {
    ca: "--ca-file",
    identity: "--cert-file and --key-file",
    server_name: "--server-name",
    plaintext_scheme: "http://",
};

/// Adds the remedy and the exit code to a connection error.
#[doc(hidden)]
pub fn connect_error(error: ConnectError) -> CliError {
    match error {
        ConnectError::Invalid(text) => CliError::usage(format!("--server {text}")),
        ConnectError::Unreachable(_) => {
            let error = error.to_string();
            let text = match tls_error::remedy(&error, &TLS_FLAGS) {
                Some(remedy) => format!("{error}; {remedy}"),
                None if error.contains("reset by peer")
                    || error.contains("connection was lost") =>
                {
                    format!("{error}; {CLOSED_REMEDY}")
                }
                None => format!(
                    "{error}. Check that a proxy runs there, or pass its address with --server. \
                     For local testing, `redlockd dev` starts one"
                ),
            };
            CliError::new(ExitCode::UNAVAILABLE, text)
        }
    }
}

/// Time allowed for a proxy to answer a request. Any time spent waiting for a lock is added to it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The lock ID argument of the `release` and `renew` commands.
///
/// The ID can also come from the environment or stdin, because it is a secret and command lines are
/// visible in `ps`.
#[derive(Args, Clone, Debug)]
struct LockIdArg {
    /// Lock ID printed by `acquire`; use `-` to read it from standard input
    #[arg(env = "REDLOCK_LOCK_ID", hide_env_values = true, value_name = "LOCK_ID")]
    lock_id: Option<String>,
}

impl LockIdArg {
    fn read(self) -> Result<String, CliError> {
        match self.lock_id.as_deref() {
            None => Err(CliError::usage(
                "no lock id given: pass it as an argument, set REDLOCK_LOCK_ID, or pass `-` to \
                 read it from standard input",
            )),
            Some("-") => read_lock_id_from_stdin(),
            Some(lock_id) => Ok(lock_id.to_owned()),
        }
    }
}

fn read_lock_id_from_stdin() -> Result<String, CliError> {
    if std::io::stdin().is_terminal() {
        output::note("type or paste the lock ID, then press Ctrl-D");
    }

    let mut text = String::new();
    std::io::stdin().take(MAX_STDIN_BYTES + 1).read_to_string(&mut text).map_err(|error| {
        CliError::usage(format!("cannot read the lock ID from standard input: {error}"))
    })?;
    if text.len() as u64 > MAX_STDIN_BYTES {
        return Err(CliError::usage(format!(
            "standard input has more than {MAX_STDIN_BYTES} bytes; pass only the lock ID"
        )));
    }

    Ok(text.trim().to_owned())
}

#[expect(clippy::disallowed_methods, reason = "used only for calendar periods and displayed times")]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Formats the UTC date, such as `2026-12-22`.
fn day(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at)
        .to_string()
        .split('T')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Formats the UTC time of day, such as `02:14:07.512`.
fn time_of_day(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at)
        .to_string()
        .split(['T', 'Z'])
        .nth(1)
        .unwrap_or_default()
        .to_owned()
}

fn unexpected_response() -> CliError {
    CliError::new(
        ExitCode::SOFTWARE,
        "the proxy sent a response that this client does not understand; check that the \
            client and proxy versions match"
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_recognized_by_its_type() {
        let timeout = Status::from_error(Box::new(TimeoutExpired(())));
        assert_eq!(CliError::from(timeout).code, ExitCode::TEMPORARY);

        let closed = Status::from_error("closed by timeout.example".into());
        assert_eq!(CliError::from(closed).code, ExitCode::UNAVAILABLE);
    }

    #[test]
    fn help_shows_only_environment_values_that_cannot_be_secret() {
        let command = LockIdArg::augment_args(ClientArgs::augment_args(clap::Command::new("test")));
        let shown = command
            .get_arguments()
            .filter(|arg| !arg.is_hide_env_values_set())
            .filter_map(clap::Arg::get_env);
        assert_eq!(
            shown.collect::<Vec<_>>(),
            ["REDLOCKD_CA_FILE", "REDLOCKD_CERT_FILE", "REDLOCKD_SERVER_NAME"]
        );
    }

    #[test]
    fn proxy_errors_recommend_flags() {
        let error = CliError::from(Status::unavailable("Use TOKEN_REQUIREMENT_BEST_EFFORT"));
        assert_eq!(error.text, "UNAVAILABLE: Use --best-effort-token");
    }
}
