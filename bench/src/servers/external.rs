//! Validates external servers that the user specifies for a load test. They may be in production
//! use, so each host must be confirmed with `--yes-load`.

use std::net::IpAddr;
use std::time::Duration;

use clap::Args;
use url::Url;

use super::redis_admin::mask_passwords;
use crate::Error;

/// The command-line options for testing external servers instead of temporary ones.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "External servers")]
pub struct ExternalServerArgs {
    /// Send the load to these running proxies instead of a temporary one; the clients are
    /// distributed evenly among them
    #[arg(long, value_delimiter = ',', value_name = "URLS")]
    pub server: Vec<String>,
    /// Use these Redis lock nodes instead of five temporary ones:
    /// `redis://[user:password@]host[:port]`. Without --server, a temporary proxy is started for
    /// them. With --server, list that proxy's nodes to collect Redis statistics and check for
    /// leftover keys
    #[arg(long, value_delimiter = ',', value_name = "URLS")]
    pub nodes: Vec<String>,
    /// URL of the Redis server that issues the fencing tokens for --nodes
    #[arg(long, value_name = "URL", requires = "nodes")]
    pub fencing_url: Option<String>,
    /// Prefix of the lock keys on the Redis servers in --nodes or --cluster
    #[arg(long, value_name = "TEXT", default_value = "lock:")]
    pub key_prefix: String,
    /// Confirm that these hosts may be put under heavy load. Required for every host in --server,
    /// --nodes, --fencing-url and --cluster, including localhost
    #[arg(long, value_delimiter = ',', value_name = "HOSTS")]
    pub yes_load: Vec<String>,
    /// Limit the duration of a run against external servers. A run is rejected if its estimated
    /// duration is longer, and stopped if it reaches the limit
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "2m",
        value_parser = humantime::parse_duration
    )]
    pub at_most: Duration,
}

impl ExternalServerArgs {
    /// Returns whether any external proxy or Redis node was specified.
    pub fn any(&self) -> bool {
        !self.server.is_empty() || !self.nodes.is_empty()
    }

    /// Checks that the URLs are valid, that a temporary proxy has a token counter, and that every
    /// host is confirmed with `--yes-load`.
    pub fn check(&self, quorum_counter: bool) -> Result<(), Error> {
        for url in self.nodes.iter().chain(&self.fencing_url) {
            check_scheme(url, &["redis"])?;
        }
        for url in &self.server {
            check_scheme(url, &["http"])?;
        }
        if self.server.is_empty()
            && !self.nodes.is_empty()
            && self.fencing_url.is_none()
            && !quorum_counter
        {
            return Err("--nodes requires a fencing token counter; specify its Redis server with \
                --fencing-url, or pass --quorum-counter to issue tokens from the lock nodes"
                .into());
        }
        for url in self.server.iter().chain(&self.nodes).chain(&self.fencing_url) {
            self.check_confirmed(&host(url)?, &mask_passwords(url))?;
        }
        Ok(())
    }

    /// Checks that `host` is listed in `--yes-load`. `server` names it in the error message.
    pub fn check_confirmed(&self, host: &str, server: &str) -> Result<(), Error> {
        if self.yes_load.iter().any(|confirmed| confirmed == host) {
            return Ok(());
        }
        Err(format!(
            "{server}: the benchmark would put this server under maximum load; pass --yes-load \
             {host} to confirm"
        )
        .into())
    }
}

fn check_scheme(url: &str, allowed: &[&str]) -> Result<(), Error> {
    let parsed =
        Url::parse(url).map_err(|error| format!("invalid URL {}: {error}", mask_passwords(url)))?;
    match allowed.contains(&parsed.scheme()) {
        true => Ok(()),
        false => Err(format!(
            "invalid URL {}: it must start with {}://",
            mask_passwords(url),
            allowed.join(":// or ")
        )
        .into()),
    }
}

/// Returns the host of `url` in the form that `--yes-load` must match.
fn host(url: &str) -> Result<String, Error> {
    let parsed =
        Url::parse(url).map_err(|error| format!("invalid URL {}: {error}", mask_passwords(url)))?;
    let host = parsed.host_str().unwrap_or_default();
    // Remove the brackets around an IPv6 address.
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if host.is_empty() {
        return Err(format!("invalid URL {}: it has no host", mask_passwords(url)).into());
    }
    // Normalize IP addresses, which can be written in several ways.
    Ok(host.parse::<IpAddr>().map_or_else(|_| host.to_owned(), |address| address.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn external_args(server: &[&str], nodes: &[&str], yes: &[&str]) -> ExternalServerArgs {
        let owned = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        ExternalServerArgs {
            server: owned(server),
            nodes: owned(nodes),
            yes_load: owned(yes),
            ..ExternalServerArgs::default()
        }
    }

    #[test]
    fn every_host_must_be_confirmed() {
        let servers = ["http://proxy.example:50051", "http://10.0.0.7:50051"];
        assert!(external_args(&servers, &[], &["proxy.example", "10.0.0.7"]).check(false).is_ok());
        let error =
            external_args(&servers, &[], &["proxy.example"]).check(false).unwrap_err().to_string();
        assert!(error.contains("--yes-load 10.0.0.7"), "{error}");
        assert!(
            external_args(&servers, &[], &["example", "10.0.0"]).check(false).is_err(),
            "a partial host name must not match"
        );
        for loopback in ["http://127.0.0.1:50051", "http://localhost:50051", "http://[::1]:50051"] {
            let error = external_args(&[loopback], &[], &[]).check(false).unwrap_err().to_string();
            assert!(
                error.contains("--yes-load"),
                "loopback hosts also require confirmation: {error}"
            );
        }
        assert!(external_args(&["http://[::1]:50051"], &[], &["::1"]).check(false).is_ok());
    }

    #[test]
    fn nodes_require_a_token_counter_and_confirmation() {
        let nodes = ["redis://user:secret@r1:6379", "redis://r2"];
        let error = external_args(&[], &nodes, &["r2"]).check(true).unwrap_err().to_string();
        assert!(error.contains("--yes-load r1") && !error.contains("secret"), "{error}");
        assert!(external_args(&[], &nodes, &["r1", "r2"]).check(true).is_ok());
        assert!(
            external_args(&[], &nodes, &["r1", "r2"])
                .check(false)
                .unwrap_err()
                .to_string()
                .contains("--fencing-url")
        );
        let fenced = ExternalServerArgs {
            fencing_url: Some("redis://f".to_owned()),
            ..external_args(&[], &nodes, &["r1", "r2"])
        };
        assert!(fenced.check(false).unwrap_err().to_string().contains("--yes-load f"));
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (server, nodes) in [
            ("redis://r1", "redis://r1"),
            ("http://r1", "http://r1"),
            ("r1:50051", "redis://r1"),
            ("http://r1", "rediss://r1"),
        ] {
            assert!(
                external_args(&[server], &[nodes], &["r1"]).check(true).is_err(),
                "{server} {nodes}"
            );
        }
    }
}
