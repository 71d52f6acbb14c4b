//! Parses the `[groups.NAME]` tables of the configuration file, which define node groups.
//!
//! A node group is an additional set of Redis nodes that serves the lock names with certain
//! prefixes.
//!
//! Each group has its own counter for fencing tokens. Groups can be set only in the configuration
//! file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use redlock_types::text;
use redlockd_cluster::node::address::topology::Topology;
use redlockd_engine::routing_table::{
    DEFAULT_GROUP, MAX_PREFIXES, RoutingTable, is_valid_group_name, prefix_error,
};

use super::keys::{KEYS, Key};
use super::layers::{ConfigError, Layers, RawConfigValue, RawGroupSettings, from_toml};
use super::resolve::ConfigValidator;
use super::{Config, Fencing, Nodes};

/// Configuration keys that a node group never inherits from the top-level `[nodes]` and `[fencing]`
/// tables.
///
/// A group's other keys default to the values in those tables.
const PER_GROUP_KEYS: [&str; 4] = ["nodes.urls", "nodes.cluster_id", "nodes.names", "fencing.url"];

/// Configuration keys that must be the same for all node groups.
const GLOBAL_KEYS: [&str; 2] = ["nodes.key_prefix", "nodes.drift_factor"];

/// Configuration of a node group other than the default group in `[nodes]`.
#[derive(Clone, Debug)]
pub struct Group {
    /// The group's name, from `[groups.NAME]`.
    pub name: Arc<str>,
    /// The lock name prefixes that are initially routed to this group.
    ///
    /// They apply only when a new cluster is bootstrapped.
    pub prefixes: Vec<Arc<str>>,
    /// The group's lock nodes.
    pub nodes: Nodes,
    /// The group's fencing counter.
    pub fencing: Fencing,
}

impl Layers {
    /// Adds the settings of each `[groups.NAME]` table in the configuration file, and records an
    /// error for each invalid one.
    pub(super) fn add_groups(&mut self, table: &toml::Table, file: &Path) {
        for (name, value) in table {
            let place =
                format!("groups.{} (file {})", text::without_credentials(name), file.display());
            let toml::Value::Table(group) = value else {
                self.error(format!(
                    "{place}: invalid node group; expected a table with the keys `prefixes`, `nodes` and `fencing`"
                ));
                continue;
            };
            if !is_valid_group_name(name) || name == DEFAULT_GROUP {
                self.error(format!(
                    "{place}: a group name must be 1 to 32 lowercase letters, digits or dashes, and cannot be `{DEFAULT_GROUP}`"
                ));
                continue;
            }
            let known = self.add_group(&place, group, file);
            self.groups.insert(name.as_str().into(), known);
        }
    }

    fn add_group(&mut self, place: &str, group: &toml::Table, file: &Path) -> RawGroupSettings {
        let mut known = RawGroupSettings::default();
        for (key, value) in group {
            match (key.as_str(), value) {
                ("prefixes", value) => match from_toml(value) {
                    // Whitespace in a prefix is significant, so do not trim it.
                    Some(RawConfigValue::List(prefixes)) => known.prefixes = prefixes,
                    _ => self.error(format!("{place}: `prefixes` must be a list of strings, such as [\"eu/\"]")),
                },
                ("nodes" | "fencing", toml::Value::Table(inner)) => {
                    for (name, value) in inner {
                        let path = format!("{key}.{name}");
                        match GLOBAL_KEYS.contains(&path.as_str()) {
                            true => self.error(format!("{place}: {path} must be the same for all groups; set it in [{key}]")),
                            false => known.layers.add_toml(&path, value, file),
                        }
                    }
                }
                _ => self.error(format!(
                    "{place}: {} is not a known key; a group accepts `prefixes` and the tables `nodes` and `fencing`",
                    text::without_credentials(key)
                )),
            }
        }
        let errors = std::mem::take(&mut known.layers.errors);
        self.errors.extend(
            errors.into_iter().map(|ConfigError(error)| ConfigError(format!("{place}: {error}"))),
        );
        known
    }

    /// Returns the effective settings of a node group: the top-level settings, overridden by the
    /// group's own.
    pub(super) fn for_group(&self, group: &RawGroupSettings) -> Self {
        let mut values = self.values.clone();
        PER_GROUP_KEYS.iter().for_each(|path| drop(values.remove(path)));
        values.extend(group.layers.values.clone());
        Self { values, ..Self::default() }
    }

    /// Returns whether `self` and `others` configure their node groups differently.
    pub(super) fn groups_differ(&self, others: &Self) -> bool {
        let written = |group: &RawGroupSettings| {
            let values = group
                .layers
                .values
                .iter()
                .map(|(path, (written, _))| (*path, written.clone()))
                .collect::<Vec<_>>();
            (group.prefixes.clone(), values)
        };
        let all = |layers: &Self| {
            layers
                .groups
                .iter()
                .map(|(name, group)| (name.clone(), written(group)))
                .collect::<Vec<_>>()
        };
        all(self) != all(others)
    }

    /// Renders the settings of every group as loadable TOML, with secrets masked.
    pub(super) fn print_groups(&self) -> String {
        let mut out = String::new();
        for (name, group) in &self.groups {
            // Commas and whitespace in a prefix are significant.
            let prefixes = super::layers::format_list(group.prefixes.iter().map(String::as_str));
            out.push_str(&format!("\n[groups.{name}]\nprefixes = {prefixes}\n"));
            // The printed top-level values are explicit, so they would replace a group's own default.
            let effective = self.for_group(group);
            let is_own = |key: &&Key| {
                group.layers.values.contains_key(key.path)
                    || (key.path == "fencing.counter"
                        && effective.raw_value(key) != self.raw_value(key))
            };
            for key in KEYS.iter().filter(is_own) {
                out.push_str(&format!(
                    "{} = {}\n",
                    key.path,
                    super::layers::shown(key, &effective)
                ));
            }
        }
        out
    }
}

impl ConfigValidator<'_> {
    /// Validates the settings of all node groups. Returns `None` and records the errors if any
    /// group is invalid.
    pub(super) fn groups(&mut self, default_nodes: Option<&Nodes>) -> Option<Vec<Group>> {
        let groups = self
            .layers
            .groups
            .iter()
            .map(|(name, group)| self.resolve_group(name, group))
            .collect::<Vec<_>>();
        let read: Vec<Option<Group>> = groups
            .into_iter()
            .map(|(group, errors)| {
                // Report an error in an inherited value only once.
                let new = errors
                    .into_iter()
                    .filter(|error| !self.errors.iter().any(|known| error.0.ends_with(&known.0)));
                let new: Vec<ConfigError> = new.collect();
                self.errors.extend(new);
                group
            })
            .collect();
        let groups = read.into_iter().collect::<Option<Vec<Group>>>()?;
        let conflicts = self.conflicts(default_nodes?, &groups);
        let is_fine = conflicts.is_empty();
        self.errors.extend(conflicts.into_iter().map(ConfigError));
        is_fine.then_some(groups)
    }

    fn resolve_group(
        &self,
        name: &Arc<str>,
        group: &RawGroupSettings,
    ) -> (Option<Group>, Vec<ConfigError>) {
        let layers = self.layers.for_group(group);
        let mut reader = ConfigValidator { layers: &layers, errors: Vec::new() };
        let (nodes, fencing) = (reader.nodes(), reader.fencing());
        reader.check_settings();
        let errors = reader
            .errors
            .into_iter()
            .map(|ConfigError(error)| ConfigError(format!("groups.{name}: {error}")))
            .collect();
        let prefixes = group.prefixes.iter().map(|prefix| Arc::from(prefix.as_str())).collect();
        let group = nodes.zip(fencing).map(|(nodes, fencing)| Group {
            name: name.clone(),
            prefixes,
            nodes,
            fencing,
        });
        (group, errors)
    }

    /// Checks the node groups against each other and returns the error messages.
    ///
    /// The errors are a node in two groups, an invalid or duplicate name prefix, and too many
    /// prefixes.
    fn conflicts(&self, default_nodes: &Nodes, groups: &[Group]) -> Vec<String> {
        let (mut found, mut servers, mut prefixes) =
            (Vec::new(), BTreeMap::<String, &str>::new(), BTreeMap::new());
        servers.extend(server_names(default_nodes).into_iter().map(|name| (name, DEFAULT_GROUP)));
        for Group { name, prefixes: ours, nodes, .. } in groups {
            let is_cluster = matches!(nodes.addresses[0].topology(), Some(Topology::Slot { .. }));
            if is_cluster {
                let others = server_names(nodes)
                    .into_iter()
                    .filter_map(|server| servers.insert(server, name));
                found.extend(others.collect::<Vec<_>>().first().map(|other| {
                    format!(
                        "groups.{name}: the cluster URL shares a seed address or hash slot with group \
                         {other}; give each group its own Redis Cluster and different ?slots="
                    )
                }));
            }
            for address in nodes.addresses.iter().filter(|_| !is_cluster) {
                if let Some(other) = servers.insert(address.label(), name) {
                    found.push(format!(
                        "groups.{name}: {address} is also a node of group {other}; list each server \
                         in only one group"
                    ));
                }
            }
            for prefix in ours {
                if let Some(why) = prefix_error(prefix) {
                    found.push(format!("groups.{name}: the prefix {prefix:?} {why}"));
                }
                if let Some(other) = prefixes.insert(prefix, name) {
                    found.push(format!(
                        "groups.{name}: the prefix {prefix:?} is already assigned to group {other}; assign each \
                         prefix only once"
                    ));
                }
            }
        }
        if prefixes.len() > MAX_PREFIXES {
            found.push(format!(
                "the node groups define {} name prefixes in total; at most {MAX_PREFIXES} are allowed",
                prefixes.len()
            ));
        }
        found
    }
}

/// Returns the names of a group's Redis servers, to detect servers that are in two groups.
///
/// The names are each node's label and, for a Redis Cluster, the seed addresses.
fn server_names(nodes: &Nodes) -> BTreeSet<String> {
    let mut names: BTreeSet<String> =
        nodes.addresses.iter().map(|address| address.label()).collect();
    if let Some(Topology::Slot { seeds, .. }) = nodes.addresses[0].topology() {
        names.extend(seeds.iter().map(ToString::to_string));
    }
    names
}

impl Config {
    /// Returns one `Config` per node group, each with that group's Redis nodes and fencing counter.
    /// The default group comes first.
    pub fn each_group(&self) -> Vec<Self> {
        let one = |group: &Group| Self {
            group: group.name.clone(),
            nodes: group.nodes.clone(),
            fencing: group.fencing.clone(),
            ..self.clone()
        };
        std::iter::once(self.clone()).chain(self.groups.iter().map(one)).collect()
    }

    /// Builds a new cluster's initial routing table, which maps lock name prefixes to node groups.
    pub fn first_routes(&self) -> RoutingTable {
        let of = |group: &Group| {
            group
                .prefixes
                .iter()
                .map(|prefix| (prefix.clone(), group.name.clone()))
                .collect::<Vec<_>>()
        };
        RoutingTable::initial(self.groups.iter().flat_map(of))
    }
}
