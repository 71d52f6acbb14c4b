//! Adds up the commands and CPU time of each shard from repeated `INFO` samples.
//!
//! The work between two samples counts toward the role that the member had in the first one. A
//! sample just before and after each failover therefore keeps primaries and replicas apart.

use std::collections::BTreeMap;

use futures::future::join_all;

use super::topology::{ClusterUrl, Shard};
use crate::Error;
use crate::results::{ShardFault, ShardResult};
use crate::servers::redis_admin::{QUERY_TIMEOUT, ServerUsage};

/// The work and the faults of every shard since the first sample.
#[derive(Default)]
pub struct ShardMeter {
    shards: Vec<MeteredShard>,
}

#[derive(Default)]
struct MeteredShard {
    /// The address of each member ever seen in the shard, with its latest sample.
    members: BTreeMap<String, Option<ServerUsage>>,
    result: ShardResult,
}

impl ShardMeter {
    /// Queries every member, and adds its work since the previous sample. Skips members that are
    /// down.
    pub async fn sample(&mut self, url: &ClusterUrl) -> Result<(), Error> {
        self.update_layout(url.shards().await?, &url.lock_slots);
        join_all(self.shards.iter_mut().map(async |shard| {
            for address in shard.members.keys().cloned().collect::<Vec<_>>() {
                let query = async { url.connect(&address).await?.usage().await };
                if let Ok(Ok(usage)) = tokio::time::timeout(QUERY_TIMEOUT, query).await {
                    shard.add_usage(address, usage);
                }
            }
        }))
        .await;
        Ok(())
    }

    fn update_layout(&mut self, layout: Vec<Shard>, lock_slots: &[u16]) {
        for shard in &mut self.shards {
            shard.result.lock_slots.clear();
        }

        for current in layout {
            let members = || current.replicas.iter().chain([&current.primary]);
            let known = self
                .shards
                .iter()
                .position(|shard| members().any(|address| shard.members.contains_key(address)));
            let index = known.unwrap_or_else(|| {
                self.shards.push(MeteredShard::default());
                self.shards.len() - 1
            });

            let shard = &mut self.shards[index];
            for address in members() {
                shard.members.entry(address.clone()).or_default();
            }
            let owned = lock_slots.iter().copied().filter(|slot| current.owns(*slot));
            shard.result.lock_slots = owned.collect();
            shard.result.shard = index as u32 + 1;
            shard.result.primary = current.primary;
        }
    }

    /// Adds `fault` to the shard of the member at `address`.
    pub fn record_fault(&mut self, address: &str, fault: ShardFault) {
        let shard = self.shards.iter_mut().find(|shard| shard.members.contains_key(address));
        if let Some(shard) = shard {
            shard.result.faults.push(fault);
        }
    }

    /// Returns the totals up to the latest sample.
    pub fn results(&self) -> Vec<ShardResult> {
        self.shards.iter().map(|shard| shard.result.clone()).collect()
    }
}

impl MeteredShard {
    fn add_usage(&mut self, address: String, now: ServerUsage) {
        let Some(before) = self.members.insert(address, Some(now.clone())).flatten() else {
            return;
        };

        // A restarted member counts from zero.
        let before = match before.run_id == now.run_id {
            true => before,
            false => ServerUsage { commands: 0, cpu_s: 0.0, ..now.clone() },
        };

        let cpu_s = (now.cpu_s - before.cpu_s).max(0.0);
        if before.is_primary {
            *self.result.commands.get_or_insert(0) += now.commands.saturating_sub(before.commands);
            *self.result.cpu_s.get_or_insert(0.0) += cpu_s;
        } else {
            *self.result.replica_cpu_s.get_or_insert(0.0) += cpu_s;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_keeps_its_totals_across_a_failover_and_a_restart() {
        let mut meter = ShardMeter::default();
        let mut sample = |members: [(&str, &str, u64); 2]| {
            let (primary, replicas) = (members[0].0.to_owned(), vec![members[1].0.to_owned()]);
            meter.update_layout(vec![Shard { primary, replicas, slots: vec![0..=9] }], &[5, 50]);
            for (place, (address, run_id, commands)) in members.into_iter().enumerate() {
                let (run_id, cpu_s) = (run_id.to_owned(), commands as f64);
                let usage = ServerUsage { run_id, is_primary: place == 0, commands, cpu_s };
                meter.shards[0].add_usage(address.to_owned(), usage);
            }
        };
        sample([("a", "a1", 1000), ("b", "b1", 500)]);
        sample([("a", "a1", 1100), ("b", "b1", 510)]);
        sample([("b", "b1", 511), ("a", "a2", 2)]);
        sample([("b", "b1", 711), ("a", "a2", 22)]);
        let expected = ShardResult {
            shard: 1,
            primary: "b".to_owned(),
            lock_slots: vec![5],
            commands: Some(300),
            cpu_s: Some(300.0),
            replica_cpu_s: Some(33.0),
            faults: vec![],
        };
        assert_eq!(meter.results(), [expected]);
    }
}
