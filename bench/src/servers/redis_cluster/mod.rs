//! Manages a Redis Cluster under test, either temporary or external.
//!
//! - [`topology`] finds the shards, and [`meter`] measures their work.
//! - [`local`] runs a temporary cluster, and [`faults`] injects faults into it.

use futures::lock::Mutex;
use redlockd_redis::node::connect::discovery::slot_prefix;
use tokio::time::Instant;

use super::redis_access::RedisAccess;
use super::survey::NodeLocation;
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
        let url = ClusterUrl::parse(local.url(), RedisAccess::default())?;
        Ok(Self { url, local: Some(local), meter: Mutex::default() })
    }

    /// Uses an external cluster.
    pub fn external(url: &str, access: RedisAccess) -> Result<Self, Error> {
        Ok(Self { url: ClusterUrl::parse(url, access)?, local: None, meter: Mutex::default() })
    }

    /// Returns the current location of each lock slot that has a primary.
    pub async fn lock_nodes(&self) -> Result<Vec<NodeLocation>, Error> {
        let mut nodes = Vec::new();
        for shard in self.url.shards().await? {
            for &slot in self.url.lock_slots.iter().filter(|slot| shard.owns(**slot)) {
                nodes.push(NodeLocation {
                    url: self.url.member_url(&shard.primary),
                    access: self.url.access.clone(),
                    slot_prefix: slot_prefix(slot),
                });
            }
        }
        Ok(nodes)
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

    /// Samples an external cluster while `target` is under load, and records its faults. Returns
    /// whether a primary was replaced since the previous call.
    pub async fn observe(&self, target: &str, run_started: Instant) -> bool {
        if self.local.is_some() {
            return false;
        }

        let mut meter = self.meter.lock().await;
        // If no member reports the slots, the faults show that the primaries are down.
        drop(meter.sample(&self.url).await);
        meter.find_faults(target, run_started.elapsed().as_secs_f64())
    }

    /// Returns the work and the faults of each shard between the first and the latest sample.
    pub async fn shard_results(&self) -> Vec<ShardResult> {
        self.meter.lock().await.results()
    }
}
