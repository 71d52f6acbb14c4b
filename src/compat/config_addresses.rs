//! Reads the addresses of the released [`Config`], whose fields cannot change their types.

use redlockd_cluster::node::address::ServerAddress;

use crate::config::{Config, Fencing, Nodes};

impl Nodes {
    /// Returns the address of each lock node.
    pub(crate) fn servers(&self) -> Vec<ServerAddress> {
        self.addresses.iter().map(ServerAddress::from).collect()
    }

    /// Returns the address of the first lock node.
    pub(crate) fn first_server(&self) -> ServerAddress {
        ServerAddress::from(&self.addresses[0])
    }
}

impl Fencing {
    /// Returns the address of the counter server, or `None` if the lock nodes issue the tokens.
    pub(crate) fn server(&self) -> Option<ServerAddress> {
        self.address.as_ref().map(ServerAddress::from)
    }
}

impl Config {
    /// Returns the addresses of this group's lock nodes, followed by that of its counter server.
    pub(crate) fn redis_servers(&self) -> Vec<ServerAddress> {
        self.nodes.servers().into_iter().chain(self.fencing.server()).collect()
    }
}
