//! Manages a Redis Cluster under test, either temporary or external.
//!
//! - [`topology`] finds the shards, and [`meter`] measures their work.
//! - [`local`] runs a temporary cluster, and [`faults`] injects faults into it.

use futures::lock::Mutex;
use redlockd_cluster::node::discovery::slot_prefix;
use redlockd_cluster::node::lua_scripts::RECORD_KEY;

use super::redis_admin::RedisAdminClient;
use crate::Error;
use crate::results::ShardResult;

pub mod faults;
pub mod local;
mod meter;
pub mod topology;

use local::LocalCluster;
use meter::ShardMeter;
use topology::ClusterUrl;

/// The Redis Cluster that a benchmark runs against.
pub struct BenchCluster {
    pub url: ClusterUrl,
    /// The cluster's processes, or `None` for an external cluster.
    local: Option<LocalCluster>,
    meter: Mutex<ShardMeter>,
}

impl BenchCluster {
    /// Uses a temporary cluster.
    pub fn temporary(local: LocalCluster) -> Result<Self, Error> {
        let url = ClusterUrl::parse(local.url())?;
        Ok(Self { url, local: Some(local), meter: Mutex::default() })
    }

    /// Uses an external cluster, and fails if it was never bootstrapped. Only reads from it. Must
    /// be called outside a runtime.
    ///
    /// The check comes before any proxy starts, because a proxy would quarantine the empty nodes.
    pub fn external(url: &str) -> Result<Self, Error> {
        let cluster = Self { url: ClusterUrl::parse(url)?, local: None, meter: Mutex::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        if runtime.block_on(cluster.has_membership_record())? {
            return Ok(cluster);
        }
        Err("the Redis Cluster is not bootstrapped for redlockd. If no proxy has ever used it, run \
             `redlockd bootstrap --nodes-urls URL` once, with the URL that you passed to --cluster"
            .into())
    }

    async fn has_membership_record(&self) -> Result<bool, Error> {
        for (prefix, mut primary) in self.connect_to_lock_slots().await? {
            if primary.has_string(&format!("{prefix}{RECORD_KEY}")).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the key prefix of each lock slot, with a connection to its current primary.
    pub async fn connect_to_lock_slots(&self) -> Result<Vec<(String, RedisAdminClient)>, Error> {
        let mut links = Vec::new();
        for &slot in &self.url.lock_slots {
            links.push((slot_prefix(slot), self.url.connect_to_slot(slot).await?));
        }
        Ok(links)
    }

    /// Returns the URLs of the current primaries.
    pub async fn primary_urls(&self) -> Result<Vec<String>, Error> {
        let shards = self.url.shards().await?;
        Ok(shards.iter().map(|shard| self.url.member_url(&shard.primary)).collect())
    }

    /// Returns the process IDs of the members. Empty for an external cluster.
    pub fn pids(&self) -> Vec<u32> {
        self.local.as_ref().map(LocalCluster::pids).unwrap_or_default()
    }

    /// Reads the counters of every member. The first call starts the measurement.
    pub async fn sample(&self) -> Result<(), Error> {
        self.meter.lock().await.sample(&self.url).await
    }

    /// Returns the work and the faults of each shard between the first and the latest sample.
    pub async fn shard_results(&self) -> Vec<ShardResult> {
        self.meter.lock().await.results()
    }
}
