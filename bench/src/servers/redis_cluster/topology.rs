//! Parses a `redis+cluster://` URL, and asks the cluster which members serve which slots.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

use redis::Value;
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::address::topology::{HostPort, Topology};

use crate::Error;
use crate::servers::redis_access::RedisAccess;
use crate::servers::redis_admin::{QUERY_TIMEOUT, RedisAdminClient};

/// A parsed cluster URL. It has no `Debug` output, because it can contain a password.
#[derive(Clone)]
pub struct ClusterUrl {
    /// The start of a member's URL: the scheme, and any `user:password@` part as written.
    url_prefix: String,
    /// The end of a member's URL: a query with the cluster's TLS option, or nothing.
    url_suffix: &'static str,
    pub access: RedisAccess,
    /// The primaries in the latest response, which are queried if all seeds are down.
    known_primaries: Arc<Mutex<Vec<String>>>,
    pub seeds: Vec<HostPort>,
    /// The slots that redlockd uses as its nodes.
    pub lock_slots: Vec<u16>,
}

/// A primary with its replicas and its slots. Addresses have the form `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shard {
    pub primary: String,
    pub replicas: Vec<String>,
    pub slots: Vec<RangeInclusive<u16>>,
}

impl Shard {
    /// Returns whether this shard serves `slot`.
    pub fn owns(&self, slot: u16) -> bool {
        self.slots.iter().any(|range| range.contains(&slot))
    }
}

impl ClusterUrl {
    /// Parses the URL as the proxy does. Errors never quote it.
    pub fn parse(url: &str, mut access: RedisAccess) -> Result<Self, Error> {
        let invalid = |why: &str| format!("invalid --cluster URL: {why}");
        let Some((scheme @ ("redis" | "rediss" | "valkey" | "valkeys"), rest)) =
            url.split_once("+cluster://")
        else {
            return Err(invalid("it must start with redis+cluster:// or rediss+cluster://").into());
        };
        let nodes = ServerAddress::parse_nodes(url).map_err(|why| invalid(&why))?;
        let Some(Topology::Slot { slots, seeds, .. }) =
            nodes.first().and_then(ServerAddress::topology).cloned()
        else {
            return Err(invalid("it names no slot").into());
        };

        let credentials = rest.rfind('@').map_or("", |at| &rest[..=at]);
        let url_prefix = format!("{scheme}://{credentials}");
        let url_suffix =
            if nodes[0].options.skips_verification { "?ssl_cert_reqs=none" } else { "" };

        access.seed_hosts = seeds.iter().map(|seed| seed.host.clone()).collect();
        Ok(Self {
            url_prefix,
            url_suffix,
            access,
            known_primaries: Arc::default(),
            seeds,
            lock_slots: slots,
        })
    }

    /// Returns a URL with the cluster's credentials and TLS option for the member at `address`.
    pub fn member_url(&self, address: &str) -> String {
        format!("{}{address}{}", self.url_prefix, self.url_suffix)
    }

    /// Returns the shards in slot order, as reported by the first member that responds.
    pub async fn shards(&self) -> Result<Vec<Shard>, Error> {
        let known = || self.known_primaries.lock().unwrap_or_else(PoisonError::into_inner);
        let mut members: Vec<String> = self.seeds.iter().map(ToString::to_string).collect();
        members.extend_from_slice(&known());

        let mut failures = Vec::new();
        for member in members {
            let query = async { query_shards(&mut self.connect(&member).await?, &member).await };
            match tokio::time::timeout(QUERY_TIMEOUT, query).await {
                Ok(Ok(shards)) => {
                    *known() = shards.iter().map(|shard| shard.primary.clone()).collect();
                    return Ok(shards);
                }
                Ok(Err(error)) => failures.push(error.to_string()),
                Err(_) => failures.push(format!("{member}: no response in {QUERY_TIMEOUT:?}")),
            }
        }
        Err(format!("cannot read the slots of the Redis Cluster: {}", failures.join("; ")).into())
    }

    /// Opens a direct connection to the member at `address`.
    pub async fn connect(&self, address: &str) -> Result<RedisAdminClient, Error> {
        RedisAdminClient::open(&self.member_url(address), &self.access).await
    }
}

/// Returns the shards in slot order, as reported on `link` by the member at the address `member`.
pub async fn query_shards(link: &mut RedisAdminClient, member: &str) -> Result<Vec<Shard>, Error> {
    let host = member.rsplit_once(':').map_or(member, |(host, _)| host);
    parse_shards(&link.cluster_slots().await?, host.trim_matches(['[', ']']))
        .ok_or_else(|| format!("{member}: invalid CLUSTER SLOTS response").into())
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn member_address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Groups the ranges of a `CLUSTER SLOTS` response by primary. An empty host means `own_host`.
fn parse_shards(ranges: &[Vec<Value>], own_host: &str) -> Option<Vec<Shard>> {
    let mut shards: Vec<Shard> = Vec::new();
    for range in ranges {
        let [first, last, primary, replicas @ ..] = &range[..] else { return None };
        let slots = parse_number(first)?..=parse_number(last)?;
        let primary = parse_member(primary, own_host)?;

        match shards.iter_mut().find(|shard| shard.primary == primary) {
            Some(shard) => shard.slots.push(slots),
            None => {
                let replicas =
                    replicas.iter().filter_map(|replica| parse_member(replica, own_host)).collect();
                shards.push(Shard { primary, replicas, slots: vec![slots] });
            }
        }
    }

    shards.sort_by_key(|shard| shard.slots.iter().map(|range| *range.start()).min());
    Some(shards)
}

fn parse_number(value: &Value) -> Option<u16> {
    match value {
        Value::Int(number) => u16::try_from(*number).ok(),
        _ => None,
    }
}

fn parse_member(member: &Value, own_host: &str) -> Option<String> {
    let [host, port, ..] = member.as_sequence()? else { return None };
    let host = match host {
        Value::BulkString(host) if !host.is_empty() => str::from_utf8(host).ok()?,
        _ => own_host,
    };
    Some(member_address(host, parse_number(port)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_get_the_credentials_of_the_url() {
        let url = ClusterUrl::parse(
            "rediss+cluster://u:secret@a,b:7000?slots=1,2,3",
            RedisAccess::default(),
        )
        .unwrap();
        assert_eq!(url.member_url("c:1"), "rediss://u:secret@c:1");
        assert_eq!((url.seeds.len(), url.lock_slots), (2, vec![1, 2, 3]));
    }

    #[test]
    fn members_get_the_scheme_and_the_tls_option_of_the_url() {
        for (cluster, member) in [
            ("valkey+cluster://a", "valkey://c:1"),
            ("valkeys+cluster://a?ssl_cert_reqs=required", "valkeys://c:1"),
            ("valkeys+cluster://a?ssl_cert_reqs=none", "valkeys://c:1?ssl_cert_reqs=none"),
            ("rediss+cluster://a?slots=1,2,3#insecure", "rediss://c:1?ssl_cert_reqs=none"),
        ] {
            let url = ClusterUrl::parse(cluster, RedisAccess::default()).unwrap();
            assert_eq!(url.member_url("c:1"), member);
            assert_eq!(url.seeds[0].host, "a");
        }
    }

    #[test]
    fn errors_do_not_show_the_password() {
        for url in ["redis://:secret@a", "http+cluster://:secret@a", "redis+cluster://:secret@a/1"]
        {
            let error = ClusterUrl::parse(url, RedisAccess::default()).err().unwrap().to_string();
            assert!(error.contains("--cluster") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn slot_ranges_are_grouped_by_primary() {
        let member =
            |host: &str, port| Value::Array(vec![Value::BulkString(host.into()), Value::Int(port)]);
        let ranges = [
            vec![Value::Int(10), Value::Int(19), member("::1", 2)],
            vec![Value::Int(0), Value::Int(9), member("", 1), member("b", 3)],
            vec![Value::Int(20), Value::Int(20), member("", 1), member("b", 3)],
        ];
        let shards = parse_shards(&ranges, "a").unwrap();
        let (primary, replicas) = ("a:1".to_owned(), vec!["b:3".to_owned()]);
        assert_eq!(shards[0], Shard { primary, replicas, slots: vec![0..=9, 20..=20] });
        assert_eq!((shards.len(), shards[1].primary.as_str()), (2, "[::1]:2"));
    }
}
