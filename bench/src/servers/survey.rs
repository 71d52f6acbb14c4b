//! Reads the state of external Redis nodes before a run, without writing to them.

use futures::future::join_all;
use redlock_types::text;
use redlockd::config::Layers;
use redlockd_engine::nodes::membership_record::{FencingCounterKind, MembershipRecord};
use redlockd_engine::nodes::node_identity::{DataLossPolicy, NodeIdentity};
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::reserved_keys::RECORD_KEY;

use super::proxy::ProxyLauncher;
use super::redis_access::RedisAccess;
use super::redis_admin::{QUERY_TIMEOUT, RedisAdminClient, mask_passwords};
use crate::Error;

const IDENTITY_KEY: &str = "redlockd:identity";

/// The server and the key space of a lock node or a counter server.
#[derive(Clone)]
pub struct NodeLocation {
    pub url: String,
    pub access: RedisAccess,
    /// The prefix that selects the node's hash slot. Empty for a plain server.
    pub slot_prefix: String,
}

impl NodeLocation {
    /// Returns the location of a server outside a Redis Cluster.
    pub fn plain(url: &str, access: &RedisAccess) -> Self {
        Self { url: url.to_owned(), access: access.clone(), slot_prefix: String::new() }
    }

    /// Opens a direct connection to the server.
    pub async fn connect(&self) -> Result<RedisAdminClient, Error> {
        RedisAdminClient::open(&self.url, &self.access).await
    }
}

/// The state of a lock node that has responded.
pub struct NodeState {
    pub location: NodeLocation,
    /// The ID that changes when the server restarts, or `None` if `INFO` omits it.
    run_id: Option<String>,
    /// The unparsed membership record, or `None` if no proxy has used the node.
    record: Option<String>,
    identity: NodeIdentity,
}

impl NodeState {
    async fn read(location: &NodeLocation) -> Result<Self, Error> {
        let prefix = &location.slot_prefix;
        let mut link = location.connect().await?;
        let cluster_enabled = link.info("cluster", "cluster_enabled").await.unwrap_or_default();
        if prefix.is_empty() && cluster_enabled.as_deref() == Some("1") {
            let address = ServerAddress::parse(&location.url)?;
            let scheme = if address.is_encrypted() { "rediss" } else { "redis" };
            let member = address.label();
            return Err(format!(
                "{member} is a member of a Redis Cluster; replace --nodes with \
                 `--cluster {scheme}+cluster://{member}`, with the same credentials"
            )
            .into());
        }

        let run_id = link.info("server", "run_id").await?;
        let record = link.get(format!("{prefix}{RECORD_KEY}").as_bytes()).await?;
        let identity = link.get(format!("{prefix}{IDENTITY_KEY}").as_bytes()).await?;

        let identity = NodeIdentity::parse(&identity.unwrap_or_default());
        Ok(Self { location: location.clone(), run_id, record, identity })
    }
}

/// The state of all lock nodes at one time.
#[derive(Default)]
pub struct Survey {
    pub nodes: Vec<NodeState>,
    /// The error of each node that has not responded.
    pub failures: Vec<String>,
}

impl Survey {
    /// Queries all `nodes` at once.
    pub async fn of(nodes: &[NodeLocation]) -> Self {
        let queries =
            nodes.iter().map(|node| tokio::time::timeout(QUERY_TIMEOUT, NodeState::read(node)));

        let mut survey = Self::default();
        for (node, outcome) in nodes.iter().zip(join_all(queries).await) {
            match outcome {
                Ok(Ok(state)) => survey.nodes.push(state),
                Ok(Err(error)) => survey.failures.push(error.to_string()),
                Err(_) => {
                    let url = mask_passwords(&node.url);
                    survey.failures.push(format!("{url}: no response in {QUERY_TIMEOUT:?}"));
                }
            }
        }
        survey
    }

    /// Returns whether no node that has responded belongs to a redlockd cluster.
    pub fn is_unused(&self) -> bool {
        self.nodes.iter().all(|node| node.record.is_none())
    }

    /// Fails unless enough nodes have responded for a run.
    pub fn check_responses(&self) -> Result<(), Error> {
        let requirement = if self.failures.is_empty() {
            return Ok(());
        } else if self.nodes.len() <= self.failures.len() {
            "a majority of the Redis nodes must respond"
        } else if self.is_unused() {
            "all Redis nodes must respond, because they need a bootstrap"
        } else {
            return Ok(());
        };
        Err(format!("{requirement}: {}", self.failures.join("; ")).into())
    }

    /// Returns whether `node` was served by the same process in this survey.
    pub fn has_same_process(&self, node: &NodeState) -> bool {
        self.nodes.iter().any(|earlier| {
            earlier.run_id == node.run_id
                && earlier.location.slot_prefix == node.location.slot_prefix
        })
    }

    /// Gives `launcher` the settings that the nodes store, unless `explicit` has them. A proxy with
    /// other settings would store its own.
    pub fn adopt_settings(
        &self,
        launcher: &mut ProxyLauncher,
        explicit: &Layers,
    ) -> Result<(), Error> {
        let records =
            self.nodes.iter().filter_map(|node| MembershipRecord::parse(node.record.as_ref()?));
        let Some(record) = records.max_by_key(|record| record.listed_ms) else { return Ok(()) };
        check_node_list(&record, launcher, explicit)?;
        check_counter(&record, launcher)?;

        if explicit.value("limits.max_ttl").is_none() {
            launcher.serve.push(format!("--limits-max-ttl={}ms", record.max_ttl_ms));
            // Every request has a TTL, but the default must not exceed the maximum.
            if explicit.value("limits.default_ttl").is_none() {
                launcher.serve.push(format!("--limits-default-ttl={}ms", record.max_ttl_ms));
            }
        }

        let policy = self.nodes.iter().filter_map(|node| node.identity.policy).max();
        if explicit.value("nodes.on_data_loss").is_none()
            && let Some((_, DataLossPolicy::Resume)) = policy
        {
            launcher.serve.push("--nodes-on-data-loss=resume".to_owned());
        }
        Ok(())
    }
}

fn check_node_list(
    record: &MembershipRecord,
    launcher: &ProxyLauncher,
    explicit: &Layers,
) -> Result<(), Error> {
    let mut names = Vec::new();
    if let Some(list) = explicit.value("nodes.names") {
        names.extend(text::entries(&list).into_iter().map(str::to_owned));
    } else {
        for url in &launcher.nodes {
            names.extend(ServerAddress::parse_nodes(url)?.iter().map(ServerAddress::label));
        }
    }

    // A single node is identified by its data, whatever its address.
    let has_stored_names = names.len() == 1
        || record
            .nodes
            .iter()
            .all(|stored| names.iter().any(|name| name.eq_ignore_ascii_case(stored)));
    if has_stored_names && names.len() == record.nodes.len() {
        return Ok(());
    }

    Err(format!(
        "the Redis servers belong to a redlockd cluster with the nodes {}; list exactly those, \
         name them with `-- --nodes-names`, or load the cluster's proxies with --server",
        record.nodes.join(",")
    )
    .into())
}

fn check_counter(record: &MembershipRecord, launcher: &ProxyLauncher) -> Result<(), Error> {
    let difference = match (record.counter, &launcher.fencing_url) {
        (FencingCounterKind::Designated, None) => {
            "with a counter server; pass it in --fencing-url, or load the cluster's proxies with \
             --server"
        }
        (FencingCounterKind::Quorum, Some(_)) => "without a counter server; remove --fencing-url",
        _ => return Ok(()),
    };
    Err(format!("the Redis servers belong to a redlockd cluster {difference}").into())
}
