//! The arguments of `redlockd-bench load` that select a Redis Cluster and its faults.

use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};

use crate::Error;
use crate::commands::arguments::parse_duration_in_range;
use crate::results::FaultKind;
use crate::servers::external::ExternalServerArgs;
use crate::servers::fault::{FaultPlan, FaultTiming};
use crate::servers::redis_access::RedisAccess;
use crate::servers::redis_cluster::local::ClusterLayout;
use crate::servers::redis_cluster::topology::ClusterUrl;

/// The number of shards with a lock slot.
const LOCK_SHARDS: usize = 3;

const DEFAULT_REPLICAS: u8 = 1;
const DEFAULT_NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The command-line options for a Redis Cluster.
#[derive(Args, Debug)]
#[command(next_help_heading = "Redis Cluster")]
#[command(group(
    ArgGroup::new("cluster_fault")
        .args(["fail_over", "kill_primary", "reshard"])
        .requires("cluster")
        .conflicts_with_all(["window", "rounds", "duration"])
))]
pub struct ClusterArgs {
    /// Use a Redis Cluster instead of plain nodes. Without a URL, start a temporary one with three
    /// shards. With `redis+cluster://[user:password@]host[:port],..`, use your own, which must be
    /// bootstrapped; the load reaches all its primaries. For TLS, use `rediss+cluster://`
    #[arg(
        long,
        value_name = "URL",
        conflicts_with_all = [
            "nodes", "start_nodes", "stop_node", "kill_node", "slow_node", "fault_nodes"
        ]
    )]
    cluster: Option<Option<String>>,
    /// Number of replicas in each shard of the temporary cluster; 0 is comparable to
    /// `--quorum-counter` [default: 1]
    #[arg(
        long,
        value_name = "COUNT",
        value_parser = value_parser!(u8).range(0..=3),
        requires = "cluster"
    )]
    cluster_replicas: Option<u8>,
    /// Time after which the temporary cluster replaces a silent primary [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = node_timeout, requires = "cluster")]
    cluster_node_timeout: Option<Duration>,
    /// Promote a replica with CLUSTER FAILOVER at time AT, and repeat that for LENGTH
    #[arg(long, value_name = "AT+LENGTH")]
    fail_over: Option<FaultTiming>,
    /// Kill a primary at time AT, restart it once its replica has taken over, and repeat that for
    /// LENGTH
    #[arg(long, value_name = "AT+LENGTH")]
    kill_primary: Option<FaultTiming>,
    /// Move one of redlockd's slots to a spare fourth shard at time AT, and repeat that for LENGTH
    #[arg(long, value_name = "AT+LENGTH")]
    reshard: Option<FaultTiming>,
    /// Allow this time for each cluster fault. LENGTH holds as many faults as fit, and at least
    /// one. Each affects the next shard, and waits for the recovery from the previous one
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "15s",
        value_parser = fault_interval,
        requires = "cluster_fault"
    )]
    fault_every: Duration,
    /// Disconnect the replicas this long before --kill-primary kills their primary, so that they
    /// lack its last writes. Applies to every target
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = replication_lag,
        requires = "kill_primary",
        conflicts_with_all = ["fail_over", "reshard"]
    )]
    replication_lag: Option<Duration>,
}

/// Parses a node timeout. The maximum is half of the proxy's default `nodes.failover_margin`.
fn node_timeout(text: &str) -> Result<Duration, String> {
    let [min, max] = [1, 15].map(Duration::from_secs);
    parse_duration_in_range(text, "the node timeout", min, max)
}

fn fault_interval(text: &str) -> Result<Duration, String> {
    let [min, max] = [1, 86_400].map(Duration::from_secs);
    parse_duration_in_range(text, "the fault interval", min, max)
}

fn replication_lag(text: &str) -> Result<Duration, String> {
    parse_duration_in_range(text, "the replication lag", Duration::ZERO, Duration::from_secs(10))
}

impl ClusterArgs {
    /// Returns whether the run uses a Redis Cluster.
    pub fn is_used(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns the URL of the external cluster, if one was specified.
    pub fn url(&self) -> Option<&str> {
        self.cluster.as_ref()?.as_deref()
    }

    /// Returns the layout of the temporary cluster.
    pub fn layout(&self) -> ClusterLayout {
        ClusterLayout {
            // A slot moves to a shard without another lock slot, so that all three keep their vote.
            shards: LOCK_SHARDS + usize::from(self.reshard.is_some()),
            replicas: self.cluster_replicas.unwrap_or(DEFAULT_REPLICAS).into(),
            node_timeout: self.cluster_node_timeout.unwrap_or(DEFAULT_NODE_TIMEOUT),
        }
    }

    /// Returns the cluster fault to inject, if any.
    pub fn fault(&self) -> Option<FaultPlan> {
        let kinds = [
            (FaultKind::Failover, self.fail_over),
            (FaultKind::KillPrimary, self.kill_primary),
            (FaultKind::Reshard, self.reshard),
        ];
        let (kind, when) = kinds.into_iter().find_map(|(kind, when)| Some((kind, when?)))?;
        let delay = self.replication_lag.unwrap_or_default();
        Some(FaultPlan { kind, nodes: 1, when, delay, every: self.fault_every })
    }

    /// Rejects invalid flag combinations, and an external cluster that was not confirmed.
    pub fn check(&self, external: &ExternalServerArgs) -> Result<(), Error> {
        let reason = match &self.cluster {
            Some(Some(_)) if self.fault().is_some() => {
                "cannot inject faults into your own cluster; pass --cluster without a URL"
            }
            Some(Some(_))
                if self.cluster_replicas.is_some() || self.cluster_node_timeout.is_some() =>
            {
                "--cluster-replicas and --cluster-node-timeout apply only to a temporary cluster; \
                 remove them or the URL"
            }
            Some(Some(url)) => {
                for seed in ClusterUrl::parse(url, RedisAccess::default())?.seeds {
                    external.check_confirmed(&seed.host, &seed.to_string())?;
                }
                return Ok(());
            }
            _ if external.fencing_url.is_some() && external.nodes.is_empty() => {
                "--fencing-url needs the lock nodes of that counter server, because temporary ones \
                 would write to it; pass them as --nodes or --cluster URL, or remove --fencing-url"
            }
            Some(None) if !external.server.is_empty() => {
                "the proxies in --server cannot use a temporary cluster; pass their cluster's URL \
                 to --cluster"
            }
            Some(None)
                if self.layout().replicas == 0
                    && self.fail_over.or(self.kill_primary).is_some() =>
            {
                "--fail-over and --kill-primary need a replica to promote; raise --cluster-replicas"
            }
            _ => return Ok(()),
        };

        Err(reason.into())
    }
}
