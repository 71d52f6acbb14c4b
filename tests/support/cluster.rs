//! Inspects the Redis servers of a deployment, and adds proxies to it.

use redlockd_engine::nodes::node_identity::NodeIdentity;

use super::{ProxyBuilder, Redis, until};

/// The Redis servers of a deployment. The nodes issue the fencing tokens, unless there is a counter
/// server.
pub struct Cluster {
    pub nodes: Vec<Redis>,
    pub counter_server: Option<Redis>,
    pub(super) proxy_builder: ProxyBuilder,
}

impl Cluster {
    /// Returns a builder for another proxy, with the deployment's URLs and flags.
    pub fn proxy(&self) -> ProxyBuilder {
        self.proxy_builder.clone()
    }

    pub fn counter(&self) -> &Redis {
        self.counter_server.as_ref().expect("the cluster has a counter server")
    }

    pub fn counter_mut(&mut self) -> &mut Redis {
        self.counter_server.as_mut().expect("the cluster has a counter server")
    }

    /// Waits until all nodes store one cluster ID, and returns it.
    pub async fn wait_for_id(&self) -> String {
        let id =
            |node: &Redis| NodeIdentity::parse(&node.cli(&["GET", "redlockd:identity"])).cluster;
        let common =
            || id(&self.nodes[0]).filter(|it| self.nodes.iter().all(|node| id(node) == Some(*it)));
        until("the cluster ID", || async { common() }).await.to_string()
    }

    /// Waits until every node lists the counter server as in use. Before that, a proxy with another
    /// counter server can take its place.
    pub async fn wait_for_counter_in_use(&self) {
        let address = self.counter().address();
        let lists = |node: &Redis| node.cli(&["GET", "redlockd:in-use:servers"]).contains(&address);

        until("the counter server to be in use", || async {
            self.nodes.iter().all(lists).then_some(())
        })
        .await;
    }

    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(Redis::url).collect()
    }

    /// Returns the lock keys on the nodes with these indices, with one entry per copy.
    pub fn keys_on(&self, nodes: &[usize]) -> Vec<String> {
        nodes.iter().flat_map(|node| self.nodes[*node].keys()).collect()
    }

    /// Waits until no node stores a lock key.
    pub async fn wait_for_no_keys(&self) {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        until("no key on any node", || async { self.keys_on(&all).is_empty().then_some(()) }).await;
    }
}
