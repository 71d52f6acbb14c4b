//! The client commands: one file each. They know the proto and the client only.

use std::fmt;
use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use futures::future::join_all;
use serde_json::{Map, Value};
use tonic::{Code, Status};

use crate::client::address::{Calls, ConnectError, Credentials, Proxy, reason};
use crate::out::{self, Told};
use crate::{clock, text};

pub mod acquire;
pub mod get;
pub mod groups;
pub mod history;
pub mod list;
pub mod nodes;
pub mod release;
pub mod renew;
pub mod revoke;
pub mod run;
mod table;
pub mod top;
pub mod waits;
pub mod watch;
pub mod whoami;

/// What a script can branch on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExitCode(pub u8);

impl ExitCode {
    /// Done.
    pub const DONE: Self = Self(0);
    /// Contended or not held.
    pub const CONFLICT: Self = Self(1);
    /// The command or its values are wrong.
    pub const USAGE: Self = Self(64);
    /// No server, or it can not serve now.
    pub const UNAVAILABLE: Self = Self(69);
    /// A failure of this program.
    pub const SOFTWARE: Self = Self(70);
    /// Try again later.
    pub const TEMPORARY: Self = Self(75);
    /// Not allowed.
    pub const NOT_ALLOWED: Self = Self(77);
}

/// How a command failed: the text for stderr and the exit code.
#[derive(Debug)]
pub struct CliError {
    text: String,
    /// For the shell.
    pub code: ExitCode,
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl CliError {
    fn usage(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: ExitCode::USAGE }
    }

    /// What was asked for could not be told.
    fn untold(text: String) -> Self {
        Self { text, code: ExitCode::SOFTWARE }
    }
}

impl From<Status> for CliError {
    fn from(status: Status) -> Self {
        // What tonic makes of a page in HTML: a server in between has ended the call, with a status of HTTP.
        if status.code() == Code::Internal && status.message().contains("compression flag") {
            let text = "the answer is not that of a redlockd: is a server in between, and does it end calls that take long?"
                .to_owned();
            return Self { text, code: ExitCode::UNAVAILABLE };
        }
        // What no proxy says, but the connection under the call; it also ends calls that take too long.
        let of_connection = std::error::Error::source(&status).map(|_| reason(&status));
        let is_lost = matches!(status.code(), Code::Unknown | Code::Cancelled);
        if let Some(why) = of_connection.filter(|why| is_lost && !why.to_lowercase().contains("timeout")) {
            let text = format!("the connection ended without an answer ({why}). Does the proxy speak TLS? Then it is https://");
            return Self { text, code: ExitCode::UNAVAILABLE };
        }
        let code = match status.code() {
            Code::InvalidArgument => ExitCode::USAGE,
            Code::Unavailable => ExitCode::UNAVAILABLE,
            Code::ResourceExhausted | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => ExitCode::TEMPORARY,
            Code::Unauthenticated | Code::PermissionDenied => ExitCode::NOT_ALLOWED,
            Code::FailedPrecondition => ExitCode::CONFLICT,
            _ => ExitCode::SOFTWARE,
        };
        Self { text: format!("{}: {}", code_name(status.code()), status.message()), code }
    }
}

fn code_name(code: Code) -> String {
    let debug = format!("{code:?}");
    debug.chars().enumerate().fold(String::new(), |mut name, (index, character)| {
        if index > 0 && character.is_uppercase() {
            name.push('_');
        }
        name.extend(character.to_uppercase());
        name
    })
}

const DEFAULT_SERVER: &str = "http://127.0.0.1:50051";

/// Which proxies a command asks.
#[derive(Args, Clone, Debug)]
pub struct Servers {
    /// The proxy, or several with commas: the first one that answers is asked. http://, https:// or unix:/path
    #[arg(long = "server", env = "REDLOCKD_SERVER", default_value = DEFAULT_SERVER, value_name = "URL")]
    written: Vec<String>,
    /// PEM file with the CA of https:// proxies [default: the system's CAs]
    #[arg(long, env = "REDLOCKD_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// PEM file with our certificate, for proxies that ask whom they serve
    #[arg(long, env = "REDLOCKD_CERT_FILE", value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// PEM file with the key of that certificate
    #[arg(long, env = "REDLOCKD_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// File with our token, for proxies that ask whom they serve
    #[arg(long, env = "REDLOCKD_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// What the proxies' certificates are for [default: the host of --server]
    #[arg(long, env = "REDLOCKD_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,
}

impl Servers {
    /// What is shown to the proxies, and how they are known. A variable that is there but empty names nothing.
    fn credentials(&self) -> Credentials {
        let file = |file: &Option<PathBuf>| file.clone().filter(|file| !file.as_os_str().is_empty());
        Credentials {
            ca_file: file(&self.ca_file),
            cert_file: file(&self.cert_file),
            key_file: file(&self.key_file),
            token_file: file(&self.token_file),
            server_name: self.server_name.clone().filter(|name| !name.is_empty()),
        }
    }

    fn list(&self) -> Vec<String> {
        let servers: Vec<String> = self.written.iter().flat_map(|list| text::entries(list)).map(str::to_owned).collect();
        // A variable that is there but empty.
        if servers.is_empty() { vec![DEFAULT_SERVER.to_owned()] } else { servers }
    }
}

/// How to reach the proxy and how to print.
#[derive(Args, Clone, Debug)]
pub struct ClientArgs {
    #[command(flatten)]
    servers: Servers,
    /// How to print the answer; json is one object a line, durations in milliseconds
    #[arg(short, long, value_enum, default_value = "text", value_name = "FORMAT")]
    output: Output,
}

/// How an answer is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Text,
    Json,
}

/// Between tries to reach a proxy that may come back.
const AGAIN: Duration = Duration::from_millis(200);

impl ClientArgs {
    fn proxies(&self) -> Result<Vec<Proxy>, CliError> {
        let (servers, credentials) = (self.servers.list(), Arc::new(self.servers.credentials()));
        let proxies = servers.iter().map(|url| Proxy::parse(url, &credentials));
        proxies.collect::<Result<Vec<_>, _>>().map_err(unreachable)
    }

    /// A connection to each of the proxies, or why there is none.
    async fn each(&self, patience: Duration) -> Result<Vec<(String, Result<Calls, String>)>, CliError> {
        let proxies = self.proxies()?;
        Ok(join_all(proxies.iter().map(async |proxy| (proxy.to_string(), calls(proxy, patience).await))).await)
    }

    /// A connection to the first proxy that answers, within `wait`; `patience` bounds every call on it.
    async fn connect(&self, wait: Duration, patience: Duration) -> Result<Calls, CliError> {
        let proxies = self.proxies()?;
        let ends = clock::now().checked_add(wait);
        loop {
            let mut failures = Vec::new();
            for proxy in &proxies {
                match calls(proxy, patience).await {
                    Ok(calls) => return Ok(calls),
                    Err(why) => failures.push(format!("{proxy}: {why}")),
                }
            }
            if ends.is_some_and(|ends| clock::now() + AGAIN >= ends) {
                return Err(unreachable(ConnectError::Unreachable(failures.join("; "))));
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    fn told(&self, answer: Map<String, Value>, text: impl FnOnce() -> String) -> Result<Told, CliError> {
        match self.output {
            Output::Json => out::objects([Value::Object(answer)]),
            Output::Text => out::lines(&text()),
        }
        .map_err(CliError::untold)
    }

    /// What was done: the exit code says it too, and holds also where the output is closed.
    fn print(&self, answer: Map<String, Value>, text: impl FnOnce() -> String) {
        if let Err(error) = self.told(answer, text) {
            out::note(error);
        }
    }
}

async fn calls(proxy: &Proxy, patience: Duration) -> Result<Calls, String> {
    let endpoint = proxy.endpoint()?.connect_timeout(Duration::from_secs(5)).timeout(patience);
    proxy.calls(endpoint.connect().await.map_err(|error| reason(&error))?)
}

fn unreachable(error: ConnectError) -> CliError {
    match error {
        ConnectError::Invalid(text) => CliError::usage(format!("--server {text}")),
        error @ ConnectError::Unreachable(_) => CliError {
            text: format!("{error}. Start one with `redlockd dev`, or name it with --server"),
            code: ExitCode::UNAVAILABLE,
        },
    }
}

/// A call that names no wait of its own.
const PATIENCE: Duration = Duration::from_secs(15);

/// Where a lock id comes from: it is a secret, and arguments show in `ps`.
#[derive(Args, Clone, Debug)]
struct LockIdArg {
    /// The lock id that `acquire` printed; `-` reads it from standard input
    #[arg(env = "REDLOCK_LOCK_ID", hide_env_values = true, value_name = "LOCK_ID")]
    lock_id: Option<String>,
}

impl LockIdArg {
    fn read(self) -> Result<String, CliError> {
        match self.lock_id.as_deref() {
            None => Err(CliError::usage("no lock id: give it as argument, in REDLOCK_LOCK_ID, or as `-` on standard input")),
            Some("-") => {
                if std::io::stdin().is_terminal() {
                    out::note("type or paste the lock id, then Ctrl-D");
                }
                let mut text = String::new();
                std::io::stdin()
                    .read_to_string(&mut text)
                    .map_err(|error| CliError::usage(format!("standard input: {error}")))?;
                Ok(text.trim().to_owned())
            }
            Some(lock_id) => Ok(lock_id.to_owned()),
        }
    }
}

fn object<const N: usize>(fields: [(&str, Value); N]) -> Map<String, Value> {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn duration(duration: Option<prost_types::Duration>) -> Duration {
    duration.and_then(|duration| Duration::try_from(duration).ok()).unwrap_or_default()
}

fn millis(of: Option<prost_types::Duration>) -> u64 {
    u64::try_from(duration(of).as_millis()).unwrap_or(u64::MAX)
}

#[expect(clippy::disallowed_methods, reason = "people are told a time of day")]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Of a time in UTC, such as `2026-12-22`.
fn day(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string().split('T').next().unwrap_or_default().to_owned()
}

/// The same, such as `02:14:07.512`.
fn time_of_day(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string().split(['T', 'Z']).nth(1).unwrap_or_default().to_owned()
}

/// In two units at most, and rounded down: no lease lasts longer than it seems to.
fn people(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let parts = |from: usize| {
        let (size, unit) = UNITS[from];
        let rest = UNITS.get(from + 1).map(|(next, unit)| (ms % size / next, unit)).filter(|(count, _)| *count > 0);
        rest.into_iter().fold(format!("{}{unit}", ms / size), |told, (count, unit)| format!("{told} {count}{unit}"))
    };
    match UNITS.iter().position(|(size, _)| ms >= *size) {
        None => format!("{ms}ms"),
        Some(3) if ms < 10_000 && ms % 1_000 >= 100 => format!("{}.{}s", ms / 1_000, ms % 1_000 / 100),
        Some(from) => parts(from),
    }
}

fn unexpected() -> CliError {
    CliError { text: "the proxy's answer has no outcome; is it of another version?".to_owned(), code: ExitCode::SOFTWARE }
}

#[cfg(test)]
mod tests {
    use super::people;

    #[test]
    fn times_are_short_and_never_longer_than_they_are() {
        for (ms, told) in [
            (0, "0ms"),
            (999, "999ms"),
            (1_000, "1s"),
            (9_999, "9.9s"),
            (59_999, "59s"),
            (60_000, "1m"),
            (3_599_999, "59m 59s"),
            (3_600_000 * 4 + 59_999, "4h"),
            (86_400_000 * 400 + 3_600_000, "400d 1h"),
        ] {
            assert_eq!(people(ms), told, "{ms}");
        }
    }
}
