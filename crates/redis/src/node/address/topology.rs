//! Parses `redis+cluster://` and `redis+sentinel://` URLs, whose nodes have no fixed address.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use url::Url;

use super::{
    Location, ServerAddress, UrlOptions, database, host, mistakes, password, percent_decode, user,
};

/// The default hash slots for a Redis Cluster URL without `?slots=`. Each slot acts as one lock
/// node.
///
/// They are more than a third of the slot range apart, so every even split into three or more
/// shards puts them on different shards. Each is near the top of its shard's range, because
/// `redis-cli` moves low slots first when it reshards.
pub const DEFAULT_SLOTS: [u16; 3] = [5_000, 10_500, 16_000];

const SLOT_COUNT: u16 = 16_384;
const MIN_SENTINELS: usize = 3;

const CLUSTER_FORM: &str =
    "expected redis+cluster://host:6379[,host:6379..][?slots=5000,10500,16000]";
const SENTINEL_FORM: &str =
    "expected redis+sentinel://host:26379,host:26379,host:26379/SERVICE[/DATABASE]";

/// The remedy for Sentinels that share one address, which cannot show that a majority agrees.
pub const OWN_SENTINEL_ADDRESSES: &str = "Each Sentinel needs its own address: in place of a load \
    balancer or a Kubernetes Service, list the pods of a headless Service, as in \
    redis-0.redis-headless:26379";

/// A hostname or IP address with a TCP port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The hostname or IP address. An IPv6 address has no brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// The Redis Cluster or Sentinel settings used to look up a node's current server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Topology {
    /// One hash slot of a Redis Cluster.
    Slot {
        /// The slot that stores this node's keys.
        slot: u16,
        /// All hash slots that the URL configures as lock nodes, including this one.
        slots: Vec<u16>,
        /// The Redis Cluster members to query first for the slot's primary.
        seeds: Vec<HostPort>,
    },
    /// The primary of a service that Redis Sentinel monitors.
    Sentinel {
        /// The service's name in the Sentinels' configuration.
        service: String,
        /// The Sentinels to query. A majority of them must report the same primary.
        sentinels: Vec<HostPort>,
        /// The ACL user on the Sentinels, or `None` for the default user.
        username: Option<String>,
        /// The file with the Sentinels' password, if they need one.
        password_file: Option<PathBuf>,
    },
}

impl Topology {
    /// Returns the cluster members or Sentinels that the URL lists.
    pub(crate) fn hosts(&self) -> &[HostPort] {
        let (Self::Slot { seeds: hosts, .. } | Self::Sentinel { sentinels: hosts, .. }) = self;
        hosts
    }

    /// Returns the node's name: `slot-5000`, or the name of the Sentinel service.
    pub(super) fn node_name(&self) -> String {
        match self {
            Self::Slot { slot, .. } => format!("slot-{slot}"),
            Self::Sentinel { service, .. } => service.clone(),
        }
    }

    /// Returns `cluster` or `sentinel` for the URL scheme, and the URL's host list.
    ///
    /// The host list is followed by the `?slots=` query or the service name, if there is one.
    pub(super) fn url_parts(&self) -> (&'static str, String) {
        match self {
            Self::Slot { slots, seeds, .. } if *slots == DEFAULT_SLOTS => ("cluster", join(seeds)),
            Self::Slot { slots, seeds, .. } => {
                ("cluster", format!("{}?slots={}", join(seeds), join(slots)))
            }
            Self::Sentinel { service, sentinels, .. } => {
                ("sentinel", format!("{}/{service}", join(sentinels)))
            }
        }
    }
}

/// Parses a URL for which [`is_topology_url`] is true.
pub(super) fn parse(url: &str) -> Result<Vec<ServerAddress>, String> {
    let url = mistakes::normalize_credentials(url)?;
    let (scheme, rest) = Scheme::split(&url).expect("normalization keeps the scheme");
    scheme.parse(rest).map_err(|why| mistakes::explain(&why, &url))
}

impl ServerAddress {
    /// Sets the credentials for logging in to the Sentinels. Does nothing for a non-Sentinel URL.
    pub fn set_sentinel_login(&mut self, user: Option<String>, file: Option<PathBuf>) {
        if let Location::Discovered { topology, .. } = &mut self.location
            && let Topology::Sentinel { username, password_file, .. } = topology
        {
            *username = user;
            *password_file = file;
        }
    }
}

/// Rejoins URLs that were broken apart when a list was split at every comma.
///
/// Redis Cluster and Sentinel URLs contain commas themselves. After such a URL, only an entry with
/// a scheme starts a new one.
pub fn join_url_entries<'a>(entries: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for entry in entries {
        match urls.last_mut() {
            Some(url)
                if (is_topology_url(url) || url.contains("slots=")) && !entry.contains("://") =>
            {
                url.extend([",", entry])
            }
            _ => urls.push(entry.to_owned()),
        }
    }
    urls
}

/// Returns whether `url` has a cluster or Sentinel scheme.
pub(super) fn is_topology_url(url: &str) -> bool {
    Scheme::split(url).is_some()
}

#[derive(Clone, Copy)]
struct Scheme {
    is_cluster: bool,
    tls: bool,
}

impl Scheme {
    /// Returns the scheme of a cluster or Sentinel URL, and the text after it.
    fn split(url: &str) -> Option<(Self, &str)> {
        let (scheme, rest) = url.split_once("://")?;
        let (is_cluster, tls) = match &*scheme.to_ascii_lowercase().replace("valkey", "redis") {
            "redis+cluster" => (true, false),
            "rediss+cluster" => (true, true),
            "redis+sentinel" => (false, false),
            "rediss+sentinel" => (false, true),
            _ => return None,
        };
        Some((Self { is_cluster, tls }, rest))
    }

    fn parse(self, rest: &str) -> Result<Vec<ServerAddress>, String> {
        let (authority, tail) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        // Such a URL could otherwise parse, with a part of the password as its host or service.
        if tail.contains('@') || tail.contains('#') {
            return Err("the Redis URL has an @ or # after its hosts".to_owned());
        }

        let (credentials, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (name, secret) = match credentials.split_once(':') {
            Some((name, secret)) => (name, Some(secret).filter(|secret| !secret.is_empty())),
            None => (credentials, None),
        };

        let (topologies, database) = match self.is_cluster {
            true => (slot_nodes(hosts, tail).map_err(|why| format!("{why}; {CLUSTER_FORM}"))?, 0),
            false => sentinel_node(hosts, tail).map_err(|why| format!("{why}; {SENTINEL_FORM}"))?,
        };

        let username = user(name)?;
        let password = secret.map(password).transpose()?;
        let addresses = topologies.into_iter().map(|topology| ServerAddress {
            location: Location::Discovered { topology, tls: self.tls },
            database,
            username: username.clone(),
            password: password.clone(),
            options: UrlOptions::default(),
        });
        Ok(addresses.collect())
    }
}

fn slot_nodes(hosts: &str, tail: &str) -> Result<Vec<Topology>, String> {
    let seeds = host_list(hosts, 6379)?;
    let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
    if !["", "/"].contains(&path) {
        return Err(
            "a cluster URL cannot have a database number, because Redis Cluster has none".into()
        );
    }

    let slots = match query.strip_prefix("slots=") {
        Some(slots) if !slots.contains('&') => slot_list(&percent_decode(slots)?)?,
        None if query.is_empty() => DEFAULT_SLOTS.to_vec(),
        _ => {
            return Err(
                "a cluster URL accepts no query parameter other than slots and ssl_cert_reqs"
                    .into(),
            );
        }
    };

    let nodes = slots.iter().map(|&slot| Topology::Slot {
        slot,
        slots: slots.clone(),
        seeds: seeds.clone(),
    });
    Ok(nodes.collect())
}

fn sentinel_node(hosts: &str, tail: &str) -> Result<(Vec<Topology>, u8), String> {
    let sentinels = host_list(hosts, 26379)?;
    if tail.contains('?') {
        return Err("a Sentinel URL accepts no query parameter other than ssl_cert_reqs".into());
    }

    let path = tail.strip_prefix('/').unwrap_or(tail);
    let (service, number) = path.split_once('/').unwrap_or((path, ""));
    // The name becomes a node name, and the stored node list is comma-separated.
    let has_valid_characters =
        service.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c));
    if service.is_empty() || service.len() > 128 || !has_valid_characters {
        return Err(
            "the Sentinel URL needs a service name of 1 to 128 letters, digits or -_.:".into()
        );
    }

    if sentinels.iter().collect::<BTreeSet<_>>().len() < sentinels.len() {
        return Err(format!("the URL lists a Sentinel twice. {OWN_SENTINEL_ADDRESSES}"));
    }
    if sentinels.len() < MIN_SENTINELS {
        return Err(format!(
            "the URL lists too few Sentinels ({}); list every Sentinel, and run at least \
             {MIN_SENTINELS}. {OWN_SENTINEL_ADDRESSES}",
            sentinels.len()
        ));
    }

    let node = Topology::Sentinel {
        service: service.to_owned(),
        sentinels,
        username: None,
        password_file: None,
    };
    Ok((vec![node], database(number)?))
}

pub(crate) fn host_list(text: &str, default_port: u16) -> Result<Vec<HostPort>, String> {
    let mut hosts = Vec::new();
    for (entry, number) in text.split(',').zip(1_usize..) {
        let host = parse_host_port(entry, default_port)
            .map_err(|why| format!("host {number} of the Redis URL is invalid ({why})"))?;
        hosts.push(host);
    }
    Ok(hosts)
}

fn parse_host_port(entry: &str, default_port: u16) -> Result<HostPort, String> {
    let url =
        Url::parse(&format!("redis://{}", entry.trim())).map_err(|error| error.to_string())?;
    if url.host_str().is_none_or(str::is_empty) {
        return Err("it is empty".to_owned());
    }
    Ok(HostPort { host: host(&url)?, port: url.port().unwrap_or(default_port) })
}

pub(crate) fn slot_list(text: &str) -> Result<Vec<u16>, String> {
    let slots =
        text.split(',').map(|entry| entry.trim().parse().ok().filter(|slot| *slot < SLOT_COUNT));
    let slots: Vec<u16> = slots.collect::<Option<_>>().ok_or_else(|| {
        format!("each entry of ?slots= must be a number from 0 to {}", SLOT_COUNT - 1)
    })?;

    if slots.iter().collect::<BTreeSet<_>>().len() < slots.len() {
        return Err("?slots= lists a slot twice".to_owned());
    }
    Ok(slots)
}

pub(crate) fn join(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::Password;
    use super::*;

    fn labels(url: &str) -> Vec<String> {
        ServerAddress::parse_nodes(url).unwrap().iter().map(ServerAddress::label).collect()
    }

    #[test]
    fn a_cluster_url_gives_one_node_per_slot() {
        assert_eq!(labels("redis+cluster://a"), ["slot-5000", "slot-10500", "slot-16000"]);
        assert_eq!(labels("REDIS+CLUSTER://a/?slots=0%2C16383"), ["slot-0", "slot-16383"]);
        let nodes =
            ServerAddress::parse_nodes("rediss+cluster://u:p%40@a,[::1]:7?slots=9").unwrap();
        assert_eq!(nodes[0].to_string(), "rediss+cluster://u:***@a:6379,[::1]:7?slots=9");
        assert_eq!(nodes[0].password, Some(Password::Text("p@".into())));
        assert!(nodes[0].is_encrypted());
    }

    #[test]
    fn a_sentinel_url_gives_one_node_with_its_own_login() {
        let mut nodes = ServerAddress::parse_nodes("redis+sentinel://:p@a,b,c:1/main/2").unwrap();
        nodes[0].set_sentinel_login(Some("watcher".into()), Some("/run/secret".into()));
        assert_eq!(nodes[0].label(), "main");
        assert_eq!(nodes[0].to_string(), "redis+sentinel://:***@a:26379,b:26379,c:1/main/2");
        let Some(Topology::Sentinel { username, password_file, .. }) = nodes[0].topology().cloned()
        else {
            panic!("not a Sentinel node");
        };
        assert_eq!((username, password_file), (Some("watcher".into()), Some("/run/secret".into())));
    }

    #[test]
    fn a_comma_starts_a_new_url_only_before_a_scheme() {
        let list = "redis://x, y, redis+sentinel://u:a,b@a, b,c/main,redis+cluster://a,b?slots=1,2";
        assert_eq!(
            join_url_entries(redlock_types::text::entries(list)),
            [
                "redis://x",
                "y",
                "redis+sentinel://u:a,b@a,b,c/main",
                "redis+cluster://a,b?slots=1,2"
            ]
        );
    }

    #[test]
    fn errors_name_the_cause_and_omit_the_password() {
        for (rest, cause) in [
            ("cluster://:pa55@", "host 1"),
            ("cluster://:pa55@a,,b", "host 2"),
            ("cluster://:pa55@a:x", "port"),
            ("cluster://u:pa55", "port"),
            ("cluster://a:1,password=pa55", "host 2"),
            ("cluster://:pa55@a/0", "database"),
            ("cluster://:pa55@a?db=1", "query"),
            ("cluster://:pa55@a?slots=1&x=1", "query"),
            ("cluster://:pa55@a?slots=16384", "0 to 16383"),
            ("cluster://:pa55@a?slots=", "0 to 16383"),
            ("cluster://:pa55@a?slots=1,1", "twice"),
            ("cluster://u:12/pa55@a", "percent-encoded"),
            ("sentinel://u:1,b,c/pa55@a,b,c/main", "percent-encoded"),
            ("sentinel://:pa55@a,b,c", "service name"),
            ("sentinel://:pa55@a,b/main", "at least 3"),
            ("sentinel://:pa55@a,b,a/main", "twice"),
            ("sentinel://:pa55@a,b,c/main/x", "database"),
        ] {
            let error = ServerAddress::parse_nodes(&format!("redis+{rest}")).unwrap_err();
            assert!(error.contains(cause) && !error.contains("pa55"), "{rest}: {error}");
        }
        assert!(ServerAddress::parse("redis+cluster://a").unwrap_err().contains("nodes.urls"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_accepted_url_keeps_its_meaning_when_printed(
            kind in "cluster|sentinel",
            rest in r"([a-c\[\]:,%\n é1]{1,4},){0,3}[a-c]{1,2}(/[a-c/1]{0,4}|\?slots=[0-9, ]{0,6})?",
        ) {
            if let Ok(nodes) = ServerAddress::parse_nodes(&format!("redis+{kind}://{rest}")) {
                prop_assert!(nodes.iter().all(|node| node.topology().is_some()));
                prop_assert_eq!(ServerAddress::parse_nodes(&nodes[0].to_string()), Ok(nodes));
            }
        }
    }
}
