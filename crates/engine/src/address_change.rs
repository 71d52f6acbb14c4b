//! Decides whether a running proxy may switch to new node addresses (protocol section 6).
//!
//! A proxy reloads its addresses when a file changes, so an editing mistake would take effect at
//! once. These rules refuse the changes that could let two servers vote as the same node.

use std::fmt;
use std::sync::Arc;

use crate::quorum::Quorum;

/// A node's name and the address of its Redis server, without credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedAddress {
    /// The name under which the node list contains the node.
    pub name: Arc<str>,
    /// The server's `host:port` or socket path.
    pub address: Arc<str>,
}

/// The state of a node at the address that the proxy uses now.
#[derive(Clone, Debug)]
pub struct RunningNode {
    /// The node's name and current address.
    pub node: NamedAddress,
    /// Whether the server responds to this proxy.
    pub responds: bool,
    /// Whether the node can vote.
    pub votes: bool,
}

/// The reason why a proxy keeps its current node addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddressChangeError {
    /// The node's old server still runs, and too few other nodes could record its replacement.
    OldServerRuns(NamedAddress),
    /// The node's running server would get another name.
    Renamed(NamedAddress),
    /// None of the listed nodes would remain, although one of them still responds.
    OtherCluster,
    /// The named node works with the current addresses, but not with the new ones. Also contains
    /// the cause.
    NodeFails(Arc<str>, String),
    /// The proxy could not grant locks with the new addresses. Contains the reasons.
    NotReady(Vec<String>),
}

impl fmt::Display for AddressChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OldServerRuns(NamedAddress { name, address }) => write!(
                f,
                "node {name} has a new address, but its old server at {address} still responds and \
                 could keep granting locks. Stop that server, or change one address at a time \
                 while a quorum and all other nodes are up. If both addresses lead to the same \
                 server, restart the proxy"
            ),
            Self::Renamed(NamedAddress { name, address }) => write!(
                f,
                "the server at {address} is the node {name}, but the configuration file gives it \
                 another name; keep that name in nodes.names, in the order of nodes.urls"
            ),
            Self::OtherCluster => f.write_str(
                "the configuration file has none of the nodes that are in use; to replace a \
                 node, keep its name in nodes.names, and to move to another cluster, restart the \
                 proxy",
            ),
            Self::NodeFails(name, why) => {
                write!(f, "node {name} does not work with its new URL: {why}")
            }
            Self::NotReady(reasons) => write!(
                f,
                "the proxy could not grant locks with the new node addresses: {}",
                reasons.join("; ")
            ),
        }
    }
}

impl std::error::Error for AddressChangeError {}

/// Checks that a proxy may switch from the nodes in `running` to those in `next`.
///
/// `running` is in configuration order, and `quorum` says which of its nodes are in the stored node
/// list. A node whose server still responds may get a new address only if all other listed nodes
/// keep theirs, can vote and form a quorum. They then record the new server, which stops the votes
/// of the old one.
pub fn check(
    quorum: Quorum,
    running: &[RunningNode],
    next: &[NamedAddress],
) -> Result<(), AddressChangeError> {
    let listed = || quorum.members().map(|index| &running[index]);
    let unchanged_voters = listed().filter(|old| old.votes && next.contains(&old.node)).count();
    for RunningNode { node, .. } in listed().filter(|old| old.responds && !next.contains(&old.node))
    {
        if next.iter().any(|new| new.address == node.address) {
            return Err(AddressChangeError::Renamed(node.clone()));
        }
        let is_replaced = next.iter().any(|new| new.name == node.name);
        let others_record_it =
            unchanged_voters + 1 == quorum.listed() && quorum.reached(unchanged_voters);
        if is_replaced && !others_record_it {
            return Err(AddressChangeError::OldServerRuns(node.clone()));
        }
    }
    let remains = |old: &RunningNode| next.iter().any(|new| new.name == old.node.name);
    match listed().any(|old| old.responds) && !listed().any(remains) {
        true => Err(AddressChangeError::OtherCluster),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a change. Each letter of `states` describes one of the nodes a, b, c and so on: `v`
    /// votes, `r` responds without a vote, and `-` is down. `next` has pairs of name and address.
    fn verdict(states: &str, next: &str) -> &'static str {
        let node =
            |name: &str, address: &str| NamedAddress { name: name.into(), address: address.into() };
        let running: Vec<RunningNode> = states
            .chars()
            .zip(["a", "b", "c", "d", "e"])
            .map(|(state, name)| RunningNode {
                node: node(name, name),
                responds: state != '-',
                votes: state == 'v',
            })
            .collect();
        let next: Vec<_> = next.split(' ').map(|pair| node(&pair[..1], &pair[1..])).collect();
        match check(Quorum::of(running.len()).unwrap(), &running, &next) {
            Ok(()) => "accepted",
            Err(AddressChangeError::OldServerRuns(_)) => "old server runs",
            Err(AddressChangeError::Renamed(_)) => "renamed",
            Err(AddressChangeError::OtherCluster) => "other cluster",
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn dead_servers_can_be_replaced_and_nodes_added_or_removed() {
        for (states, next) in [
            ("vv-", "aa bb cx"),
            ("v--", "aa bx cy"),
            ("-", "ax"),
            ("vvv--", "aa bb cc dx ey"),
            ("v", "aa xx yy"),
            ("vvv", "cc aa"),
        ] {
            assert_eq!(verdict(states, next), "accepted", "{states} to {next}");
        }
    }

    #[test]
    fn a_running_server_is_replaced_only_if_all_other_nodes_record_that() {
        assert_eq!(verdict("vvv", "aa bb cx"), "accepted");
        assert_eq!(verdict("vvvvr", "aa bb cc dd ex"), "accepted");
        for (states, next) in [
            ("v", "ax"),
            ("vv", "aa bx"),
            ("vvv", "aa bx cy"),
            ("v-v", "aa bb cx"),
            ("vrv", "aa bb cx"),
            ("vvv", "aa cx"),
            ("vvv-v", "aa bb cc dd ex"),
            ("vvv-v", "aa bb cc dy ex"),
        ] {
            assert_eq!(verdict(states, next), "old server runs", "{states} to {next}");
        }
    }

    #[test]
    fn a_proxy_does_not_leave_a_running_cluster() {
        assert_eq!(verdict("v--", "xx yy zz"), "other cluster");
        assert_eq!(verdict("---", "xx yy zz"), "accepted");
    }

    #[test]
    fn a_running_server_keeps_its_name() {
        assert_eq!(verdict("vvv", "aa bc cb"), "renamed");
        assert_eq!(verdict("vvv", "aa bb xc"), "renamed");
    }
}
