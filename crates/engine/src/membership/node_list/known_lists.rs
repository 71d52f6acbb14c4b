//! The current and the previous node list of a proxy.

use std::sync::Arc;
use std::time::Duration;

use crate::nodes::reconfiguration::is_same;
use crate::quorum::Quorum;

/// A list of node names and its quorum.
#[derive(Clone, Debug)]
pub(in crate::membership) struct NodeList {
    pub names: Vec<Arc<str>>,
    pub quorum: Quorum,
}

/// The node lists that this proxy currently uses.
#[derive(Debug)]
pub(in crate::membership) struct NodeLists {
    /// The list that this proxy writes into membership records.
    current: NodeList,
    /// The node list that `current` replaced. `None` once it can no longer get a quorum.
    previous: Option<NodeList>,
    /// Whether `current` is only this proxy's proposal, which no node stores yet.
    is_proposal: bool,
    /// Whether the change to `current` has taken effect, so that locks may be granted with it.
    ///
    /// That requires enough nodes of the previous list to have stored it.
    is_committed: bool,
    /// The start time of this proxy's last successful copy of the fencing counters to a quorum.
    ///
    /// Such a copy precedes a change of the node list.
    handed_off: Option<Duration>,
    /// Every node list seen so far, starting with the configured one. A list's index here
    /// identifies it in a `Quorum`.
    known: Vec<Vec<Arc<str>>>,
}

impl NodeLists {
    pub(in crate::membership) fn new(configured: &[Arc<str>], quorum: Quorum) -> Self {
        let current = NodeList { names: configured.to_vec(), quorum };
        Self {
            current,
            previous: None,
            is_proposal: false,
            is_committed: false,
            handed_off: None,
            known: vec![configured.to_vec()],
        }
    }

    /// Returns the node list with these names and its quorum. `None` if there are no names or too
    /// many.
    pub(super) fn resolve(&mut self, names: &[Arc<str>]) -> Option<NodeList> {
        Quorum::of(names.len())?;

        let position = self.known.iter().position(|known| is_same(known, names));
        let number = position.unwrap_or_else(|| {
            self.known.push(names.to_vec());
            self.known.len() - 1
        });

        let configured = &self.known[0];
        let names = self.known[number].clone();
        let is_member = configured.iter().map(|name| names.contains(name));
        let quorum = Quorum::over(number, names.len(), is_member)?;
        Some(NodeList { names, quorum })
    }

    /// Forgets all lists, because the configured names have changed.
    pub(in crate::membership) fn rename(&mut self, configured: &[Arc<str>], quorum: Quorum) {
        *self = Self { handed_off: self.handed_off, ..Self::new(configured, quorum) };
    }

    /// Makes `list` the current list. Returns `false` if it already is.
    pub(super) fn switch_to(&mut self, list: NodeList) -> bool {
        debug_assert_eq!(list.quorum.listed(), list.names.len());
        if list.quorum == self.current.quorum {
            return false;
        }

        self.current = list;
        self.is_committed = false;
        self.handed_off = None;
        true
    }

    pub(super) fn commit(&mut self) {
        self.is_committed = true;
    }

    pub(super) fn set_previous(&mut self, list: Option<NodeList>) {
        self.previous = list;
    }

    pub(super) fn set_proposal(&mut self, is_proposal: bool) {
        self.is_proposal = is_proposal;
    }

    pub(super) fn on_handoff(&mut self, began: Duration) {
        self.handed_off = Some(began);
    }

    pub(in crate::membership) fn current(&self) -> &NodeList {
        &self.current
    }

    /// Returns the names in the current list.
    pub(in crate::membership) fn names(&self) -> &[Arc<str>] {
        &self.current.names
    }

    pub(in crate::membership) fn previous(&self) -> Option<&NodeList> {
        self.previous.as_ref()
    }

    pub(in crate::membership) fn is_proposal(&self) -> bool {
        self.is_proposal
    }

    pub(super) fn is_committed(&self) -> bool {
        self.is_committed
    }

    pub(super) fn handed_off(&self) -> Option<Duration> {
        self.handed_off
    }
}
