//! Selects the settings that a running proxy can reload: the Redis addresses and the log level.

use super::{Config, Fencing, Layers, Nodes};

/// The keys that take effect without a restart.
const RELOADED_KEYS: [&str; 15] = [
    "log.level",
    "nodes.urls",
    "nodes.names",
    "nodes.username",
    "nodes.password",
    "nodes.password_file",
    "nodes.sentinel_username",
    "nodes.sentinel_password_file",
    "nodes.tls_ca_file",
    "nodes.tls_cert_file",
    "nodes.tls_key_file",
    "fencing.url",
    "fencing.username",
    "fencing.password",
    "fencing.password_file",
];

/// The error for a reload that would switch a node group to the other kind of fencing counter.
#[derive(Debug, thiserror::Error)]
#[error(
    "the kind of fencing counter cannot change while the proxy runs; restore fencing.url and \
     fencing.counter"
)]
pub(crate) struct CounterKindChanged;

impl Config {
    /// Returns this configuration with the Redis addresses of `file`. Ignores node groups that only
    /// one of the two has.
    pub(crate) fn with_addresses_of(&self, file: &Self) -> Result<Self, CounterKindChanged> {
        let mut next = self.clone();
        for old in self.each_group() {
            let Some(new) = file.each_group().into_iter().find(|new| new.group == old.group) else {
                continue;
            };
            if new.fencing.counter != old.fencing.counter {
                return Err(CounterKindChanged);
            }
            let Nodes { addresses, names, quorum, tls, .. } = new.nodes;
            // A running cluster is never new, even if all its new servers are empty.
            let nodes = Nodes { addresses, names, quorum, tls, bootstrap: false, ..old.nodes };
            let fencing = Fencing { address: new.fencing.address, ..old.fencing };
            next.set_group_servers(&Self { nodes, fencing, ..new });
        }
        Ok(next)
    }

    /// Copies the `nodes` and `fencing` tables of `group`, an element of [`Self::each_group`].
    pub(crate) fn set_group_servers(&mut self, group: &Self) {
        let servers = (group.nodes.clone(), group.fencing.clone());
        match self.groups.iter_mut().find(|known| known.name == group.group) {
            Some(known) => (known.nodes, known.fencing) = servers,
            None => (self.nodes, self.fencing) = servers,
        }
    }

    /// Returns whether the `nodes` and `fencing` tables of both configurations lead to the same
    /// servers, with the same names and credentials.
    pub(crate) fn has_addresses_of(&self, other: &Self) -> bool {
        self.nodes.addresses == other.nodes.addresses
            && self.nodes.names == other.nodes.names
            && self.nodes.tls == other.nodes.tls
            && self.fencing.address == other.fencing.address
    }
}

impl Layers {
    /// Returns whether both have the same values and the same errors.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        self.errors == other.errors && self.changed(other).next().is_none()
    }

    /// Returns the keys that differ from those in `running` and cannot be reloaded.
    pub(crate) fn keys_needing_restart(&self, running: &Self) -> Vec<&'static str> {
        let fixed_keys = |layers: &Self| {
            let mut layers = layers.clone();
            let groups = layers.groups.values_mut().map(|group| &mut group.layers.values);
            for values in groups.chain([&mut layers.values]) {
                values.retain(|key, _| !RELOADED_KEYS.contains(key));
            }
            layers
        };
        fixed_keys(self).changed(&fixed_keys(running)).collect()
    }
}
