//! Several groups of nodes: each node says which one it belongs to, and which group serves which names (protocol section 12).

use std::sync::Arc;

use crate::engine::quorum::NodeIndex;
use crate::engine::record::Record;
use crate::engine::routes::{DEFAULT, Place, Routes};

use super::{Members, Read, RecordChange};

/// A cluster's place among several groups of nodes.
#[derive(Clone, Debug, Default)]
pub struct GroupConfig {
    /// What it is called; empty: it is the default one.
    pub name: Arc<str>,
    /// What a new cluster begins with.
    pub first: Arc<Routes>,
    /// Stands before every name on the nodes.
    pub key_prefix: Arc<str>,
}

/// Which names a node serves, as its record says.
#[derive(Clone, Debug)]
pub struct Serves {
    routes: Arc<Routes>,
    group: Arc<str>,
    key_prefix: Arc<str>,
}

impl Serves {
    /// Whether this lock is there. `is_half`: another group has it too, while it is on its way.
    pub fn has(&self, key: &str, is_half: bool) -> bool {
        let name = key.strip_prefix(&*self.key_prefix).unwrap_or(key);
        match self.routes.place(name) {
            _ if mutant!("any-table-is-accepted") => true,
            None => self.group.is_empty(),
            Some(Place::In(group)) => *group == self.group,
            Some(place) => is_half && place.has(if self.group.is_empty() { DEFAULT } else { &self.group }),
        }
    }
}

impl Members {
    /// Which group serves which names, as far as is known.
    pub fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    /// Another group, or an operator, has told of a table.
    pub fn learn_routes(&mut self, routes: &Arc<Routes>) {
        if routes.is_later_than(&self.routes) {
            self.routes.clone_from(routes);
            self.news = true;
        }
    }

    /// For which names the votes of a node count; `None`: for all.
    pub fn serves(&self, node: NodeIndex) -> Option<Serves> {
        let Read::Record(Record { routes, .. }) = &self.nodes[node].read else { return None };
        let GroupConfig { name, key_prefix, .. } = &self.cluster.group;
        let is_all = routes.is_empty() && name.is_empty();
        (!is_all).then(|| Serves { routes: routes.clone(), group: name.clone(), key_prefix: key_prefix.clone() })
    }

    /// How many nodes say that they have this table.
    pub fn have(&self, routes: &Routes) -> usize {
        let has = |record: &Record, run_id: &str| *record.run_id == *run_id && *record.routes == *routes;
        let nodes = self.nodes.iter().filter(|known| known.reachable);
        nodes.filter(|known| matches!(&known.read, Read::Record(record) if has(record, &known.run_id))).count()
    }

    /// What has one table follow another on the node with the first name, the same for all proxies. `None`: it does not vote, or has another table.
    pub fn proposal(&self, present: &Routes, next: &Arc<Routes>) -> Option<(NodeIndex, RecordChange)> {
        let (node, _) = self.cluster.nodes.iter().enumerate().min_by_key(|(_, name)| *name)?;
        let known = &self.nodes[node];
        let Read::Record(record) = &known.read else { return None };
        let new = Record { routes: next.clone(), ..record.clone() }.to_string().into();
        let can_decide = known.reachable && self.vote(node).is_some() && *record.routes == *present;
        can_decide.then(|| (node, RecordChange { expected: known.text.clone(), new, lift: None }))
    }

    pub(super) fn is_of_our_group(&self, record: &Record) -> bool {
        record.group == self.cluster.group.name
    }

    pub(super) fn of_another_group(&self, record: &Record) -> String {
        let called = |name: &Arc<str>| if name.is_empty() { DEFAULT.to_owned() } else { name.to_string() };
        format!(
            "not usable: its record says that it belongs to the group {}, and this proxy is configured to use it for {}",
            called(&record.group),
            called(&self.cluster.group.name)
        )
    }
}
