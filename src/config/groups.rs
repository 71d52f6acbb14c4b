//! `[groups.NAME]`: more sets of nodes, each with a counter of its own, for the names that begin with its prefixes. They stand in the file only.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::keys::KEYS;
use super::layers::{ConfigError, GroupLayers, Layers, Written, plain};
use super::read::Reader;
use super::{Config, Fencing, Nodes};
use crate::engine::routes::{DEFAULT, MAX_PREFIXES, Routes, is_group, objection};
use crate::text;

/// Which servers they are says each group for itself. All else is as in `[nodes]` and `[fencing]` where it does not say otherwise.
const OWN: [&str; 3] = ["nodes.urls", "nodes.names", "fencing.url"];

/// What has to be the same for all groups.
const SHARED: [&str; 2] = ["nodes.key_prefix", "nodes.drift_factor"];

/// Nodes besides those in `[nodes]`.
#[derive(Clone, Debug)]
pub struct Group {
    /// What it is called.
    pub name: Arc<str>,
    /// How the names begin that a new cluster has there.
    pub prefixes: Vec<Arc<str>>,
    /// Where its locks are.
    pub nodes: Nodes,
    /// Where its tokens come from.
    pub fencing: Fencing,
}

impl Layers {
    /// Adds `[groups.NAME]` tables.
    pub(super) fn add_groups(&mut self, table: &toml::Table, file: &Path) {
        for (name, value) in table {
            let place = format!("groups.{} (file {})", text::without_credentials(name), file.display());
            let toml::Value::Table(group) = value else {
                self.error(format!("{place}: expected a table with `prefixes`, `nodes` and `fencing`"));
                continue;
            };
            if !is_group(name) || name == DEFAULT {
                self.error(format!(
                    "{place}: a group is called by 1 to 32 small letters, digits and dashes, and not `{DEFAULT}`"
                ));
                continue;
            }
            let known = self.add_group(&place, group, file);
            self.groups.insert(name.as_str().into(), known);
        }
    }

    fn add_group(&mut self, place: &str, group: &toml::Table, file: &Path) -> GroupLayers {
        let mut known = GroupLayers::default();
        for (key, value) in group {
            match (key.as_str(), value) {
                ("prefixes", value) => match plain(value) {
                    // Blanks belong to them.
                    Some(Written::List(prefixes)) => known.prefixes = prefixes,
                    _ => self.error(format!("{place}: `prefixes` is a list of texts, such as [\"eu/\"]")),
                },
                ("nodes" | "fencing", toml::Value::Table(inner)) => {
                    for (name, value) in inner {
                        let path = format!("{key}.{name}");
                        match SHARED.contains(&path.as_str()) {
                            true => self.error(format!("{place}: {path} is the same for all groups; set it in [{key}]")),
                            false => known.layers.add_toml(&path, value, file),
                        }
                    }
                }
                _ => self.error(format!(
                    "{place}: {} is no known key; a group has `prefixes`, and the tables `nodes` and `fencing`",
                    text::without_credentials(key)
                )),
            }
        }
        let errors = std::mem::take(&mut known.layers.errors);
        self.errors.extend(errors.into_iter().map(|ConfigError(error)| ConfigError(format!("{place}: {error}"))));
        known
    }

    /// As if this group were the only one.
    fn of_group(&self, group: &GroupLayers) -> Self {
        let mut values = self.values.clone();
        OWN.iter().for_each(|path| drop(values.remove(path)));
        values.extend(group.layers.values.clone());
        Self { values, ..Self::default() }
    }

    /// Whether something else is written about groups than in `others`.
    pub(super) fn has_other_groups(&self, others: &Self) -> bool {
        let written = |group: &GroupLayers| {
            let values = group.layers.values.iter().map(|(path, (written, _))| (*path, written.clone())).collect::<Vec<_>>();
            (group.prefixes.clone(), values)
        };
        let all = |layers: &Self| layers.groups.iter().map(|(name, group)| (name.clone(), written(group))).collect::<Vec<_>>();
        all(self) != all(others)
    }

    /// What is set for each group, as a file that could be loaded.
    pub(super) fn print_groups(&self) -> String {
        let mut out = String::new();
        for (name, group) in &self.groups {
            let prefixes = Written::List(group.prefixes.clone());
            out.push_str(&format!("\n[groups.{name}]\nprefixes = {}\n", super::layers::listed(&prefixes, false)));
            for key in KEYS.iter().filter(|key| group.layers.values.contains_key(key.path)) {
                out.push_str(&format!("{} = {}\n", key.path, super::layers::shown(key, &group.layers)));
            }
        }
        out
    }
}

impl Reader<'_> {
    /// Every group, or what is wrong with them.
    pub(super) fn groups(&mut self, home: Option<&Nodes>) -> Option<Vec<Group>> {
        let groups = self.layers.groups.iter().map(|(name, group)| self.layers_of(name, group)).collect::<Vec<_>>();
        let read: Vec<Option<Group>> = groups
            .into_iter()
            .map(|(group, errors)| {
                // What is wrong for all is said once.
                let new = errors.into_iter().filter(|error| !self.errors.iter().any(|known| error.0.ends_with(&known.0)));
                let new: Vec<ConfigError> = new.collect();
                self.errors.extend(new);
                group
            })
            .collect();
        let groups = read.into_iter().collect::<Option<Vec<Group>>>()?;
        let trouble = self.trouble(home?, &groups);
        let is_fine = trouble.is_empty();
        self.errors.extend(trouble.into_iter().map(ConfigError));
        is_fine.then_some(groups)
    }

    fn layers_of(&self, name: &Arc<str>, group: &GroupLayers) -> (Option<Group>, Vec<ConfigError>) {
        let layers = self.layers.of_group(group);
        let mut reader = Reader { layers: &layers, errors: Vec::new() };
        let (nodes, fencing) = (reader.nodes(), reader.fencing());
        let errors =
            reader.errors.into_iter().map(|ConfigError(error)| ConfigError(format!("groups.{name}: {error}"))).collect();
        let prefixes = group.prefixes.iter().map(|prefix| Arc::from(prefix.as_str())).collect();
        let group = nodes.zip(fencing).map(|(nodes, fencing)| Group { name: name.clone(), prefixes, nodes, fencing });
        (group, errors)
    }

    /// What does not fit together.
    fn trouble(&self, home: &Nodes, groups: &[Group]) -> Vec<String> {
        let (mut found, mut servers, mut prefixes) = (Vec::new(), BTreeMap::<String, &str>::new(), BTreeMap::new());
        servers.extend(home.addresses.iter().map(|address| (address.label(), DEFAULT)));
        for Group { name, prefixes: ours, nodes, .. } in groups {
            for address in &nodes.addresses {
                if let Some(other) = servers.insert(address.label(), name) {
                    found.push(format!("groups.{name}: {address} is a node of the group {other}, too; name each server once"));
                }
            }
            for prefix in ours {
                if let Some(why) = objection(prefix) {
                    found.push(format!("groups.{name}: the prefix {prefix:?} {why}"));
                }
                if let Some(other) = prefixes.insert(prefix, name) {
                    found.push(format!("groups.{name}: the prefix {prefix:?} is that of the group {other}, too"));
                }
            }
        }
        if prefixes.len() > MAX_PREFIXES {
            found.push(format!("the groups have {} prefixes; {MAX_PREFIXES} are allowed", prefixes.len()));
        }
        found
    }
}

impl Config {
    /// The default group first, and each as if it were the only one.
    pub fn each_group(&self) -> Vec<Self> {
        let one = |group: &Group| Self {
            group: group.name.clone(),
            nodes: group.nodes.clone(),
            fencing: group.fencing.clone(),
            ..self.clone()
        };
        std::iter::once(self.clone()).chain(self.groups.iter().map(one)).collect()
    }

    /// Which group a new cluster has which names in.
    pub fn first_routes(&self) -> Routes {
        let of = |group: &Group| group.prefixes.iter().map(|prefix| (prefix.clone(), group.name.clone())).collect::<Vec<_>>();
        Routes::first(self.groups.iter().flat_map(of))
    }
}
