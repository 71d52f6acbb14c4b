//! Validates external servers that the user specifies for a load test. They may be in production
//! use, so each host must be confirmed with `--yes-load`.

use std::net::IpAddr;
use std::time::Duration;

use clap::Args;
use redlock_types::text;
use redlockd_cli::CredentialOptions;
use redlockd_redis::node::address::{self, Transport};

use crate::Error;
use crate::transport::ServerAddress;

/// The command-line options for testing external servers instead of temporary ones.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "External servers")]
pub struct ExternalServerArgs {
    /// Send the load to these running proxies (http://, https:// or unix:/path) instead of a
    /// temporary one; the clients are distributed evenly among them [default: REDLOCKD_SERVER, if
    /// --yes-load is given without --nodes or --cluster]
    #[arg(long, value_name = "URLS")]
    pub server: Vec<String>,
    #[command(flatten)]
    credentials: CredentialOptions,
    /// Use these Redis lock nodes (redis://, rediss:// or redis+unix://) instead of temporary
    /// ones. Without --server, a temporary proxy is started for them. With --server, list that
    /// proxy's nodes to collect Redis statistics and check for leftover keys. Pass their password
    /// and TLS files after `--`, as flags of `redlockd serve`
    #[arg(long, value_name = "URLS")]
    pub nodes: Vec<String>,
    /// URL of the Redis server that issues the fencing tokens for --nodes or --cluster URL
    /// [default: the nodes issue them]
    #[arg(long, value_name = "URL")]
    pub fencing_url: Option<String>,
    /// Prefix of the lock keys on the Redis servers in --nodes or --cluster
    #[arg(long, value_name = "TEXT", default_value = "lock:")]
    pub key_prefix: String,
    /// Confirm that these hosts may be put under heavy load. Required for every host in --server,
    /// --nodes, --fencing-url and --cluster, including localhost, which also covers Unix sockets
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

    /// Splits the address lists as `redlockd` does.
    pub fn split_lists(&mut self) {
        for lists in [&mut self.server, &mut self.nodes] {
            let entries: Vec<_> =
                lists.iter().flat_map(|list| text::entries(list)).map(str::to_owned).collect();
            // A list without an entry must fail the check, and not select temporary servers.
            if !entries.is_empty() {
                *lists = entries;
            }
        }
    }

    /// Returns the addresses of the external proxies.
    pub fn proxies(&self) -> Result<Vec<ServerAddress>, Error> {
        self.server
            .iter()
            .map(|text| ServerAddress::parse(text, self.credentials.credentials()))
            .collect()
    }

    /// Checks that the URLs are valid, and that every host is confirmed with `--yes-load`.
    pub fn check(&self) -> Result<(), Error> {
        for proxy in self.proxies()? {
            self.check_confirmed(proxy.host(), &proxy.to_string())?;
        }
        for url in &self.nodes {
            self.check_redis_url("--nodes", url)?;
        }
        if let Some(url) = &self.fencing_url {
            self.check_redis_url("--fencing-url", url)?;
        }
        Ok(())
    }

    fn check_redis_url(&self, flag: &str, url: &str) -> Result<(), Error> {
        if url.contains("+cluster://") || url.contains("+sentinel://") {
            return Err(format!(
                "{flag} accepts only single Redis servers; use --cluster for a Redis Cluster, and \
                 --server for a proxy that uses Sentinel"
            )
            .into());
        }

        let address =
            address::ServerAddress::parse(url).map_err(|why| format!("invalid {flag}: {why}"))?;
        let host = match address.transport()? {
            Transport::Tcp { host, .. } => host,
            Transport::Unix { .. } => "localhost",
        };
        self.check_confirmed(host, &address.label())
    }

    /// Checks that `host` is listed in `--yes-load`. `server` names it in the error message.
    pub fn check_confirmed(&self, host: &str, server: &str) -> Result<(), Error> {
        if self.yes_load.iter().any(|confirmed| normalize(confirmed) == normalize(host)) {
            return Ok(());
        }
        Err(format!(
            "{server}: the benchmark would put this server under load; pass --yes-load \
             {host} to confirm"
        )
        .into())
    }
}

/// Returns the usual spelling of a host name or IP address.
fn normalize(host: &str) -> String {
    host.parse::<IpAddr>().map_or_else(|_| host.to_lowercase(), |address| address.to_string())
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
        assert!(external_args(&servers, &[], &["proxy.example", "10.0.0.7"]).check().is_ok());
        let error =
            external_args(&servers, &[], &["proxy.example"]).check().unwrap_err().to_string();
        assert!(error.contains("--yes-load 10.0.0.7"), "{error}");
        assert!(
            external_args(&servers, &[], &["example", "10.0.0"]).check().is_err(),
            "a partial host name must not match"
        );
        for loopback in ["http://127.0.0.1:50051", "http://localhost:50051", "http://[::1]:50051"] {
            let error = external_args(&[loopback], &[], &[]).check().unwrap_err().to_string();
            assert!(
                error.contains("--yes-load"),
                "loopback hosts also require confirmation: {error}"
            );
        }
        assert!(external_args(&["http://[::1]:50051"], &[], &["::1"]).check().is_ok());
    }

    #[test]
    fn nodes_require_confirmation() {
        let nodes = ["redis://user:secret@r1:6379", "redis://r2"];
        let error = external_args(&[], &nodes, &["r2"]).check().unwrap_err().to_string();
        assert!(error.contains("--yes-load r1") && !error.contains("secret"), "{error}");
        assert!(external_args(&[], &nodes, &["r1", "r2"]).check().is_ok());
        let fenced = ExternalServerArgs {
            fencing_url: Some("redis://f".to_owned()),
            ..external_args(&[], &nodes, &["r1", "r2"])
        };
        assert!(fenced.check().unwrap_err().to_string().contains("--yes-load f"));
    }

    #[test]
    fn valkey_urls_need_the_confirmation_of_their_host() {
        for url in ["valkey://r1", "valkeys://r1:6380?ssl_cert_reqs=none"] {
            let error = external_args(&[], &[url], &["r2"]).check().unwrap_err().to_string();
            assert!(error.contains("--yes-load r1 to confirm"), "{error}");
            assert!(external_args(&[], &[url], &["r1"]).check().is_ok(), "{url}");
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (server, nodes) in [
            ("redis://r1", "redis://r1"),
            ("http://r1", "http://r1"),
            ("http://r1/path", "redis://r1"),
            ("http://r1", "redis+cluster://r1"),
        ] {
            assert!(
                external_args(&[server], &[nodes], &["r1"]).check().is_err(),
                "{server} {nodes}"
            );
        }
    }
}
