//! Validates the `nodes` and `fencing` tables, which describe the Redis servers.

use super::ConfigValidator;
use crate::config::layers::{ConfigError, Origin};
use crate::config::settings::FAILOVER_MARGIN;
use crate::config::{Fencing, Nodes, TlsFiles};
use redlockd_cluster::node::address::topology::{Topology, join_url_entries};
use redlockd_cluster::node::address::{Password, RedisAddress};
use redlockd_engine::membership::FencingCounterKind;
use redlockd_engine::primary_selection::MIN_SENTINEL_MARGIN;
use redlockd_engine::quorum::{MAX_NODES, Quorum};
use redlockd_engine::validity::DriftFactor;
use std::sync::Arc;
use std::time::Duration;

impl Nodes {
    /// Returns whether there is exactly one node, whose name is its address.
    pub(crate) fn is_only_node_unnamed(&self) -> bool {
        let [address] = &self.addresses[..] else { return false };
        !is_slot_node(address) && self.names == [default_name(address)]
    }
}

/// Returns the name of a node that is not in `nodes.names`.
fn default_name(address: &RedisAddress) -> Arc<str> {
    // The stored node list is comma-separated, and a socket path can contain a comma.
    address.label().replace(',', "%2C").into()
}

impl ConfigValidator<'_> {
    pub(in crate::config) fn nodes(&mut self) -> Option<Nodes> {
        let addresses = self.addresses();
        self.check_sentinel_margin(addresses.as_deref().unwrap_or_default());
        let timeout = self.timeout("nodes.timeout");
        let key_prefix = self.key_prefix();
        let drift = self.drift();
        let bootstrap = self.bootstrap();
        let stale_bootstrap = self.stale_bootstrap().filter(|_| bootstrap == Some(true));
        let probe_interval = self.duration(
            "nodes.probe_interval",
            Duration::from_millis(10),
            Duration::from_secs(3_600),
        );
        let tls = TlsFiles {
            ca: self.path("nodes.tls_ca_file"),
            cert: self.path("nodes.tls_cert_file"),
            key: self.path("nodes.tls_key_file"),
        };
        let [has_cert, has_key] =
            ["nodes.tls_cert_file", "nodes.tls_key_file"].map(|key| !self.text(key).is_empty());
        if has_cert != has_key {
            let (given, missing) = if has_cert { ("cert", "key") } else { ("key", "cert") };
            self.invalid::<()>(
                &format!("nodes.tls_{given}_file"),
                &format!("this setting requires nodes.tls_{missing}_file, which is not set"),
            );
        }
        let addresses = addresses?;
        let names = self.names(&addresses);
        Some(Nodes {
            quorum: Quorum::of(addresses.len())?,
            names: names?,
            bootstrap: bootstrap? && stale_bootstrap.is_none(),
            stale_bootstrap,
            probe_interval: probe_interval?,
            addresses,
            timeout: timeout?,
            key_prefix: key_prefix?,
            drift: drift?,
            tls,
        })
    }

    fn addresses(&mut self) -> Option<Vec<RedisAddress>> {
        let (written, origin) = self.raw_value("nodes.urls");
        let urls = join_url_entries(written.entries());
        if urls.is_empty() {
            return self.invalid(
                "nodes.urls",
                "nodes.urls is not set; list the independent Redis servers, such as \
                 redis://r1:6379,redis://r2:6379,redis://r3:6379, or give one redis+cluster:// URL",
            );
        }
        let parsed: Vec<_> = urls.iter().map(|url| RedisAddress::parse_nodes(url)).collect();
        let count: usize = parsed.iter().map(|nodes| nodes.as_ref().map_or(1, Vec::len)).sum();
        if count > MAX_NODES {
            return self.invalid(
                "nodes.urls",
                &format!("the list has {count} nodes; 1 to {MAX_NODES} are allowed"),
            );
        }
        let credentials = self.credentials("nodes");
        let mut addresses: Vec<RedisAddress> = Vec::new();
        let mut complete = true;
        for (index, nodes) in parsed.into_iter().enumerate() {
            match nodes.and_then(|nodes| check_new_nodes(nodes, &addresses, urls.len())) {
                Ok(nodes) => {
                    addresses.extend(nodes.into_iter().map(|node| credentials.apply_to(node)))
                }
                Err(why) => {
                    complete = false;
                    self.errors.push(ConfigError(format!("nodes.urls[{index}] ({origin}): {why}")));
                }
            }
        }
        self.apply_sentinel_login(&mut addresses);
        complete.then_some(addresses)
    }

    fn apply_sentinel_login(&mut self, addresses: &mut [RedisAddress]) {
        let username = Some(self.text("nodes.sentinel_username")).filter(|name| !name.is_empty());
        if username.as_ref().is_some_and(|name| name.contains(char::is_control)) {
            self.invalid::<()>("nodes.sentinel_username", "control characters are not allowed");
        }
        let file = self.path("nodes.sentinel_password_file");
        if let Some(Err(why)) = file.as_deref().map(|path| Password::File(path.into()).read()) {
            self.invalid::<()>("nodes.sentinel_password_file", &why);
        }
        addresses
            .iter_mut()
            .for_each(|node| node.set_sentinel_login(username.clone(), file.clone()));
    }

    /// Checks that `nodes.failover_margin` is long enough if any node uses Sentinel.
    ///
    /// With Sentinel, the old primary stays writable for a while after a failover. The margin must
    /// therefore be at least `MIN_SENTINEL_MARGIN`.
    fn check_sentinel_margin(&mut self, addresses: &[RedisAddress]) {
        let mut topologies = addresses.iter().filter_map(RedisAddress::topology);
        let has_sentinel = topologies.any(|topology| matches!(topology, Topology::Sentinel { .. }));
        if has_sentinel
            && FAILOVER_MARGIN.read(self.layers).is_some_and(|it| it < MIN_SENTINEL_MARGIN)
        {
            self.invalid::<()>(
                "nodes.failover_margin",
                &format!(
                    "the margin must be at least {} with a Sentinel URL, because the old primary \
                     stays writable after a failover",
                    humantime::format_duration(MIN_SENTINEL_MARGIN)
                ),
            );
        }
    }

    fn bootstrap(&mut self) -> Option<bool> {
        self.choice("nodes.bootstrap", &[("wait", false), ("now", true)])
    }

    /// Returns a warning if `nodes.bootstrap = now` would be unsafe and is therefore ignored.
    ///
    /// With `fencing.counter = quorum`, the setting is accepted only as a command-line flag. In
    /// that mode, the proxy cannot distinguish a new cluster from one that lost all its data. A
    /// setting left in a file or environment variable would wrongly declare such a cluster new.
    pub(super) fn stale_bootstrap(&mut self) -> Option<String> {
        let (_, origin) = self.raw_value("nodes.bootstrap");
        let stays = matches!(origin, Origin::File(_) | Origin::Variable(_));
        (stays && self.text("fencing.counter").eq_ignore_ascii_case(FencingCounterKind::Quorum.as_str())).then(|| {
            format!(
                "nodes.bootstrap = now ({origin}) is ignored: with fencing.counter = quorum, a cluster that lost \
                 all its data would be mistaken for a new one. If the cluster is new, run `redlockd bootstrap` \
                 once"
            )
        })
    }

    fn names(&mut self, addresses: &[RedisAddress]) -> Option<Vec<Arc<str>>> {
        let names: Vec<Arc<str>> = self.list("nodes.names").into_iter().map(Arc::from).collect();
        if names.is_empty() {
            return Some(addresses.iter().map(default_name).collect());
        }
        if addresses.iter().any(is_slot_node) {
            return self.invalid(
                "nodes.names",
                "a redis+cluster:// URL names its nodes by hash slot; remove nodes.names",
            );
        }
        let different: std::collections::BTreeSet<&Arc<str>> = names.iter().collect();
        if names.len() != addresses.len() || different.len() != names.len() {
            let wanted = format!(
                "the list must have {} distinct names, one for each entry of nodes.urls",
                addresses.len()
            );
            return self.invalid("nodes.names", &wanted);
        }
        if let Some(name) = names
            .iter()
            .find(|name| name.len() > 128 || name.contains(|c: char| c.is_control() || c == ','))
        {
            let wrong = format!(
                "{name:?} is not a valid node name; expected at most 128 bytes without commas or control characters"
            );
            return self.invalid("nodes.names", &wrong);
        }
        Some(names)
    }

    pub(in crate::config) fn fencing(&mut self) -> Option<Fencing> {
        let timeout = self.timeout("fencing.timeout");
        let credentials = self.credentials("fencing");
        let kinds = [FencingCounterKind::Designated, FencingCounterKind::Quorum]
            .map(|kind| (kind.as_str(), kind));
        let counter = self.choice("fencing.counter", &kinds)?;
        let url = self.text("fencing.url");
        if counter == FencingCounterKind::Quorum {
            return match url.as_str() {
                "" => Some(Fencing { counter, address: None, timeout: timeout? }),
                _ => self.invalid(
                    "fencing.url",
                    "fencing.url cannot be used with fencing.counter = quorum, which needs no counter server; \
                     remove one of the two settings",
                ),
            };
        }
        if url.is_empty() {
            return self.invalid(
                "fencing.url",
                "fencing.url is not set; specify the Redis server for the fencing counter, such as \
                 redis://fence:6379, or set fencing.counter to quorum",
            );
        }
        match RedisAddress::parse(&url) {
            Ok(address) => {
                let address = Some(credentials.apply_to(address));
                Some(Fencing { counter, address, timeout: timeout? })
            }
            Err(error) => self.invalid("fencing.url", &error),
        }
    }

    fn drift(&mut self) -> Option<DriftFactor> {
        let value = self.text("nodes.drift_factor");
        let millionths = value.parse::<f64>().ok().map(|factor| (factor * 1e6).ceil());
        let factor = millionths
            .filter(|m| (0.0..=100_000.0).contains(m))
            .and_then(|m| DriftFactor::from_millionths(m as u32));
        factor.or_else(|| {
            self.invalid(
                "nodes.drift_factor",
                "the clock drift factor must be a number from 0 to 0.1, such as 0.002",
            )
        })
    }

    fn key_prefix(&mut self) -> Option<String> {
        let prefix = self.text("nodes.key_prefix");
        let ours = redlockd_engine::lease::RESERVED_PREFIX;
        // With the prefix `redlock`, for example, the lock `d:fence:counter` would use the
        // counter's key.
        let overlaps_reserved =
            prefix.starts_with(ours) || (!prefix.is_empty() && ours.starts_with(&prefix));
        if prefix.len() > 128 || prefix.chars().any(char::is_control) || overlaps_reserved {
            return self.invalid(
                "nodes.key_prefix",
                &format!(
                    "the key prefix must have at most 128 bytes and no control characters. It must not \
                     start with the reserved prefix `{ours}` or match the start of that prefix"
                ),
            );
        }
        Some(prefix)
    }

    fn credentials(&mut self, table: &str) -> DefaultCredentials {
        let (username, password) =
            (self.text(&format!("{table}.username")), self.text(&format!("{table}.password")));
        let file = format!("{table}.password_file");
        let password = match self.path(&file) {
            Some(_) if !password.is_empty() => self.invalid(
                &file,
                &format!("a password file cannot be used together with {table}.password; set only one of them"),
            ),
            Some(path) => {
                let password = Password::File(path.into());
                match password.read() {
                    Ok(_) => Some(password),
                    Err(why) => self.invalid(&file, &why),
                }
            }
            None => (!password.is_empty()).then(|| Password::Text(password.into())),
        };
        DefaultCredentials { username: (!username.is_empty()).then_some(username), password }
    }
}

fn is_slot_node(address: &RedisAddress) -> bool {
    matches!(address.topology(), Some(Topology::Slot { .. }))
}

/// Returns the `nodes` of one URL, or an error if they duplicate a node in `earlier`.
///
/// Also fails if a Redis Cluster URL is combined with other URLs. `urls` is the total number of
/// configured URLs.
fn check_new_nodes(
    nodes: Vec<RedisAddress>,
    earlier: &[RedisAddress],
    urls: usize,
) -> Result<Vec<RedisAddress>, String> {
    if urls > 1 && is_slot_node(&nodes[0]) {
        return Err("a cluster URL must be the only URL; list further seeds inside it, as in \
             redis+cluster://r1:6379,r2:6379"
            .to_owned());
    }
    match earlier.iter().find(|known| known.label() == nodes[0].label()) {
        None => Ok(nodes),
        Some(known) if known.topology().is_some() => Err(format!(
            "this URL has the same service name as {known}; give each node its own Sentinel service"
        )),
        Some(known) => Err(format!(
            "this URL is the same server as {known}; list each server only once, or it would vote \
             twice"
        )),
    }
}

/// The configured Redis user and password, applied to URLs that contain no password.
struct DefaultCredentials {
    username: Option<String>,
    password: Option<Password>,
}

impl DefaultCredentials {
    /// Fills in the configured password for a Redis address that has none.
    ///
    /// In that case, a missing user name is filled in too.
    ///
    /// A URL with only a password is left unchanged, because it refers to Redis's default user.
    fn apply_to(&self, mut address: RedisAddress) -> RedisAddress {
        if address.password.is_none() {
            address.password.clone_from(&self.password);
            address.username = address.username.or_else(|| self.username.clone());
        }
        address
    }
}
