//! The options that select the proxies and the credentials.

use std::path::PathBuf;

use clap::Args;
use redlock_client::address::{Credentials, Proxy};
use redlock_client::connection::OpenError;
use redlock_types::text;

use crate::error::{CliError, ExitCode, connect_error};

const DEFAULT_SERVER: &str = "http://127.0.0.1:50051";

/// Command-line options for proxy addresses and client credentials.
#[derive(Args, Clone, Debug)]
pub struct ServerOptions {
    /// Proxy address (http://, https:// or unix:/path). HOST:PORT means https:// with --ca-file or
    /// --cert-file. With a comma-separated list, the first proxy that can serve the request is used
    /// [default: http://127.0.0.1:50051]
    #[arg(
        global = true,
        long = "server",
        env = "REDLOCKD_SERVER",
        hide_env_values = true,
        value_name = "URL"
    )]
    written: Vec<String>,
    #[command(flatten)]
    credentials: CredentialOptions,
}

/// Command-line options for TLS and authentication, which `redlockd-bench` also uses.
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
    pub(crate) fn credentials(&self) -> Credentials {
        self.credentials.credentials()
    }

    pub(crate) fn proxies(&self) -> Result<Vec<Proxy>, CliError> {
        Proxy::parse_all(&self.list(), self.credentials()).map_err(connect_error)
    }

    /// Returns the cluster IDs in the last response from these proxies, separated by commas. The
    /// result is empty until a response has had any.
    pub(crate) fn cluster_ids(&self) -> String {
        self.proxies().iter().flatten().find_map(Proxy::cluster_ids).unwrap_or_default()
    }

    /// Returns an error if this client's own credentials or TLS settings rule out every proxy.
    pub(crate) fn credential_error(&self) -> Option<CliError> {
        let problems: Option<Vec<_>> =
            self.proxies().ok()?.iter().map(credential_problem).collect();
        Some(CliError::new(ExitCode::UNAVAILABLE, problems?.into_iter().next()?))
    }

    /// Explains a failure to connect, which is not the proxies' fault if a local file is unusable.
    pub(crate) fn connect_error(&self, error: OpenError) -> CliError {
        self.credential_error().unwrap_or_else(|| error.into())
    }

    /// Returns whether the flag or its variable names a proxy.
    pub(crate) fn is_explicit(&self) -> bool {
        self.entries().next().is_some()
    }

    fn entries(&self) -> impl Iterator<Item = &str> {
        self.written.iter().flat_map(|list| text::entries(list))
    }

    pub(crate) fn list(&self) -> Vec<String> {
        let servers: Vec<String> = self.entries().map(str::to_owned).collect();
        // The list may consist only of separators.
        if servers.is_empty() { vec![DEFAULT_SERVER.to_owned()] } else { servers }
    }
}

/// Reads the files that a connection to `proxy` needs, and describes the first unusable one.
fn credential_problem(proxy: &Proxy) -> Option<String> {
    if let Some(error) = proxy.token_error() {
        return Some(format!("cannot use the token file: {error}; check --token-file"));
    }

    let error = proxy.endpoint().err()?;
    Some(format!(
        "cannot set up TLS: {error}; check --ca-file, --cert-file, --key-file and --server-name"
    ))
}
