//! Starts what the README starts: Redis servers, `redlockd bootstrap` and `redlockd serve`.

use super::{Cluster, DURABLE, PATIENT, Proxy, Redis, node_names};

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
        DeploymentBuilder(Cluster { nodes, counter_server: None, proxy_builder })
    }
}

/// The settings that `redlockd bootstrap` and all proxies of a deployment share.
#[must_use]
pub struct DeploymentBuilder(Cluster);

impl DeploymentBuilder {
    /// Adds flags. A flag replaces an earlier one with the same name.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.0.proxy_builder = self.0.proxy_builder.flags(flags);
        self
    }

    /// Adds the [`PATIENT`] timeouts.
    pub fn patient(self) -> Self {
        self.flags(&PATIENT)
    }

    /// Names the nodes `n1`, `n2` and so on, so that a proxy can reach them at other addresses,
    /// such as those of fault gates.
    pub fn named_nodes(self) -> Self {
        let names = node_names(self.0.nodes.len());
        self.flags(&["--nodes-names", &names])
    }

    /// Starts a persistent counter server, which issues the fencing tokens instead of the nodes.
    pub fn counter_server(mut self) -> Self {
        let server = Redis::start(&DURABLE);
        self.0.proxy_builder = self.0.proxy_builder.counter_url(&server.url());
        self.0.counter_server = Some(server);
        self
    }

    /// Bootstraps the nodes, starts one proxy, and waits until every node can vote.
    pub async fn start(self) -> Deployment {
        let cluster = self.bootstrap().await;
        let proxy = cluster.proxy().start().await;
        Deployment { proxy, cluster }
    }

    /// Bootstraps the nodes, and starts no proxy.
    pub async fn bootstrap(self) -> Cluster {
        self.0.proxy_builder.bootstrap().await;
        self.0
    }

    /// Leaves the nodes empty, and starts no proxy.
    pub fn without_bootstrap(self) -> Cluster {
        self.0
    }
}
