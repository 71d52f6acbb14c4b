//! Starts what the README starts: Redis servers, `redlockd bootstrap` and `redlockd serve`.

use super::{Cluster, DURABLE, PATIENT, Proxy, Redis, node_names, slow_node};

/// A bootstrapped cluster and its first proxy.
///
/// Dropping a field stops its processes, so a pattern must bind both fields.
pub struct Deployment {
    pub proxy: Proxy,
    pub cluster: Cluster,
}

impl Deployment {
    /// Starts `count` Redis servers without persistence as the nodes of a new deployment.
    pub fn nodes(count: usize) -> DeploymentBuilder {
        Self::on((0..count).map(|_| Redis::start(&[])).collect())
    }

    /// Uses these running servers as the nodes of a new deployment.
    pub fn on(nodes: Vec<Redis>) -> DeploymentBuilder {
        let proxy_builder = Proxy::builder().urls(&Vec::from_iter(nodes.iter().map(Redis::url)));
        let cluster = Cluster { nodes, counter_server: None, proxy_builder };
        DeploymentBuilder { cluster, allows_slow_node: true }
    }
}

/// The settings that `redlockd bootstrap` and all proxies of a deployment share.
#[must_use]
pub struct DeploymentBuilder {
    cluster: Cluster,
    allows_slow_node: bool,
}

impl DeploymentBuilder {
    /// Adds flags. A flag replaces an earlier one with the same name.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.cluster.proxy_builder = self.cluster.proxy_builder.flags(flags);
        self
    }

    /// Adds the [`PATIENT`] timeouts.
    pub fn patient(self) -> Self {
        self.flags(&PATIENT)
    }

    /// Ignores `SLOW_NODE_SEED`, for a test that controls or measures the nodes' timing.
    pub fn without_slow_node(self) -> Self {
        Self { allows_slow_node: false, ..self }
    }

    /// Names the nodes `n1`, `n2` and so on, so that a proxy can reach them at other addresses,
    /// such as those of fault gates.
    pub fn named_nodes(self) -> Self {
        let names = node_names(self.cluster.nodes.len());
        self.flags(&["--nodes-names", &names])
    }

    /// Starts a persistent counter server, which issues the fencing tokens instead of the nodes.
    pub fn counter_server(mut self) -> Self {
        let server = Redis::start(&DURABLE);
        self.cluster.proxy_builder = self.cluster.proxy_builder.counter_url(&server.url());
        self.cluster.counter_server = Some(server);
        self
    }

    /// Bootstraps the nodes, starts one proxy, and waits until every node can vote.
    pub async fn start(self) -> Deployment {
        self.cluster.proxy_builder.bootstrap().await;
        let proxy = self.cluster.proxy().start().await;
        Deployment { proxy, cluster: self.finish() }
    }

    /// Bootstraps the nodes, and starts no proxy.
    pub async fn bootstrap(self) -> Cluster {
        self.cluster.proxy_builder.bootstrap().await;
        self.finish()
    }

    /// Leaves the nodes empty, and starts no proxy.
    pub fn without_bootstrap(self) -> Cluster {
        self.finish()
    }

    /// Selects the slow node. This comes last, because the setup makes dozens of round trips.
    fn finish(self) -> Cluster {
        if self.allows_slow_node {
            slow_node::select(&Vec::from_iter(self.cluster.nodes.iter().map(Redis::directory)));
        }
        self.cluster
    }
}
