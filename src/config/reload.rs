//! Selects the settings that a running proxy can reload: the Redis addresses and the log level.

use super::{Fencing, KEYS, Layers, Nodes, ProxyConfig};

/// The error for a reload that would switch a node group to the other kind of fencing counter.
#[derive(Debug, thiserror::Error)]
#[error(
    "the kind of fencing counter cannot change while the proxy runs; restore fencing.url and \
     fencing.counter"
)]
pub(crate) struct CounterKindChanged;

impl ProxyConfig {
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
        if let Some(known) = self.groups.iter_mut().find(|known| known.name == group.group) {
            known.nodes = group.nodes.clone();
            known.fencing = group.fencing.clone();
        } else {
            self.nodes = group.nodes.clone();
            self.fencing = group.fencing.clone();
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
        self.without_reloadable_keys().changed(&running.without_reloadable_keys()).collect()
    }

    fn without_reloadable_keys(&self) -> Self {
        let mut layers = self.clone();
        for key in KEYS.iter().filter(|key| key.is_reloadable) {
            layers.values.remove(key.path);
            for group in layers.groups.values_mut() {
                group.layers.values.remove(key.path);
            }
        }
        layers
    }
}
