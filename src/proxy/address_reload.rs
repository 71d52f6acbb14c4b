//! Applies new Redis addresses to a running proxy.

use std::sync::Arc;

use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_cluster::metrics::Registry;
use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::tls::TlsError;
use redlockd_engine::address_change::{AddressChangeError, NamedAddress};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tracing::info;

use super::node_groups::start_group;
use super::reload::audit_proxy_event;
use crate::access::authorization::AccessRules;
use crate::config::{Config, ExtraConfig, Nodes};

/// The handle that changes the Redis addresses of a running proxy.
pub(crate) struct AddressReloader {
    /// The configuration that the proxy runs with.
    pub(super) running: Config,
    pub(super) extra: ExtraConfig,
    pub(super) router: Arc<NodeGroupRouter>,
    pub(super) threads: Vec<Handle>,
    pub(super) registry: Arc<Registry>,
    pub(super) rules: AccessRules,
    /// The tasks of the connections that this handle has opened.
    pub(super) background: JoinSet<()>,
}

/// The reason why a proxy keeps its current Redis addresses.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressReloadError {
    #[error(transparent)]
    Refused(#[from] AddressChangeError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl AddressReloader {
    /// Returns the configuration that the proxy runs with.
    pub(crate) fn running(&self) -> &Config {
        &self.running
    }

    /// Checks that the proxy may switch to the addresses of `next`, without connecting to them.
    pub(crate) fn check(&self, next: &Config) -> Result<(), AddressReloadError> {
        let configs = self.running.each_group().into_iter().zip(next.each_group());
        for (group, (old, new)) in self.router.iter().zip(configs) {
            group.check_addresses(named_addresses(old.nodes), &named_addresses(new.nodes))?;
        }
        Ok(())
    }

    /// Switches each node group whose addresses differ to those of `next`. Stops at the first group
    /// that fails, which keeps its addresses.
    pub(crate) async fn apply(&mut self, next: &Config) -> Result<(), AddressReloadError> {
        while self.background.try_join_next().is_some() {}
        self.check(next)?;
        self.hide_unused_servers();
        let router = self.router.clone();
        let configs = self.running.each_group().into_iter().zip(next.each_group());
        for (index, (old, new)) in configs.enumerate() {
            let Some(previous) = router.iter().nth(index).filter(|_| !old.has_addresses_of(&new))
            else {
                continue;
            };
            let group = start_group(
                &self.threads,
                (&new, self.extra),
                &self.registry,
                &mut self.background,
                router.client_activity(),
                Some(previous),
            )?;
            router.replace_group(group).await?;
            self.running.set_group_servers(&new);
            self.hide_unused_servers();
            let addresses: Vec<String> = new.nodes.addresses.iter().map(|it| it.label()).collect();
            info!(group = %previous.name, nodes = %addresses.join(","), "reloaded the Redis addresses");
        }
        Ok(())
    }

    /// Hides the metrics of every Redis server that is not in the running configuration.
    fn hide_unused_servers(&self) {
        let servers = self
            .running
            .each_group()
            .into_iter()
            .flat_map(|group| group.nodes.addresses.into_iter().chain(group.fencing.address));
        self.registry.show_only_servers(servers.map(|address| address.label()));
    }

    /// Records the result of a reload in the metrics and the audit log. `error` is `None` if the
    /// configuration file was accepted.
    pub(crate) fn report(&self, error: Option<&str>) {
        self.router.metrics().config_rejected(error.is_some());
        let outcome = json!(error.unwrap_or("in force"));
        audit_proxy_event(
            &self.rules,
            "reload",
            vec![("file", json!("config")), ("outcome", outcome)],
        );
    }
}

/// Returns the name and address of each node. Another database counts as another server.
fn named_addresses(nodes: Nodes) -> Vec<NamedAddress> {
    let address = |url: &RedisAddress| match url.database {
        0 => url.label().into(),
        database => format!("{}/{database}", url.label()).into(),
    };
    let named = nodes.names.into_iter().zip(&nodes.addresses);
    named.map(|(name, url)| NamedAddress { name, address: address(url) }).collect()
}
