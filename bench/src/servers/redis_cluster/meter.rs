//! Adds up the commands and CPU time of each shard, and finds its faults, from repeated samples.
//!
//! The work between two samples counts toward the role that the member had in the first one. A
//! sample just before and after each failover therefore keeps primaries and replicas apart.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::topology::{ClusterUrl, Shard, query_shards};
use crate::Error;
use crate::results::{FaultKind, ShardFault, ShardResult};
use crate::servers::redis_admin::{RedisAdminClient, ServerUsage};

/// The time after which a member misses a sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The work and the faults of every shard since the first sample.
#[derive(Default)]
pub struct ShardMeter {
    shards: Vec<MeteredShard>,
    /// The member that reports the slots. It stays the same while it responds, because members can
    /// disagree after a failover.
    slot_source: String,
}

#[derive(Default)]
struct MeteredShard {
    layout: Shard,
    /// Every member ever seen in the shard, by its address.
    members: BTreeMap<String, Member>,
    last_primary: Option<SeenPrimary>,
    /// The fault of a shard that had no responding primary in the latest sample.
    ongoing_fault: Option<ShardFault>,
    result: ShardResult,
}

#[derive(Default)]
struct Member {
    link: Option<RedisAdminClient>,
    /// The latest response, which can be older than the latest sample.
    usage: Option<ServerUsage>,
    responds: bool,
}

/// A process that responded as its shard's primary, at `seen_s` seconds into the run.
struct SeenPrimary {
    address: String,
    run_id: String,
    seen_s: f64,
}

impl ShardMeter {
    /// Queries every member, and adds its work since the previous sample. Skips members that are
    /// down, and fails if none reports the slots.
    pub async fn sample(&mut self, url: &ClusterUrl) -> Result<(), Error> {
        let layout = self.read_layout(url).await;
        let outcome = layout.map(|layout| self.update_layout(layout, &url.lock_slots));
        join_all(self.shards.iter_mut().map(|shard| shard.sample(url))).await;
        outcome
    }

    async fn read_layout(&mut self, url: &ClusterUrl) -> Result<Vec<Shard>, Error> {
        let mut members: Vec<_> = self.shards.iter_mut().flat_map(|it| &mut it.members).collect();
        members.sort_by_key(|(address, _)| **address != self.slot_source);

        for (address, member) in members {
            if let Some(link) = &mut member.link
                && let Ok(Ok(layout)) = timeout(SAMPLE_TIMEOUT, query_shards(link, address)).await
                && !layout.is_empty()
            {
                self.slot_source.clone_from(address);
                return Ok(layout);
            }
        }
        url.shards().await
    }

    fn update_layout(&mut self, layout: Vec<Shard>, lock_slots: &[u16]) {
        for shard in &mut self.shards {
            shard.result.lock_slots.clear();
        }

        for current in &layout {
            let index = self.find_shard(current, &layout).unwrap_or_else(|| {
                self.shards.push(MeteredShard::default());
                self.shards.len() - 1
            });

            let shard = &mut self.shards[index];
            for address in current.replicas.iter().chain([&current.primary]) {
                shard.members.entry(address.clone()).or_default();
            }
            let owned = lock_slots.iter().copied().filter(|slot| current.owns(*slot));
            shard.result.lock_slots = owned.collect();
            shard.result.shard = index as u32 + 1;
            shard.result.primary.clone_from(&current.primary);
            shard.layout = current.clone();
        }
    }

    /// Returns the index of the shard that has the primary of `current`, or whose former primary
    /// had its slots. Replicas cannot identify a shard, because `CLUSTER SLOTS` omits new ones.
    fn find_shard(&self, current: &Shard, layout: &[Shard]) -> Option<usize> {
        let known = || self.shards.iter().map(|shard| &shard.layout);
        let is_replaced = |old: &Shard| {
            layout.iter().all(|shard| shard.primary != old.primary)
                && current.slots.iter().any(|range| old.owns(*range.start()))
        };
        let same_primary = known().position(|old| old.primary == current.primary);
        same_primary.or_else(|| known().position(is_replaced))
    }

    /// Records the faults that the latest sample, at `now_s`, reveals. Returns whether it has any.
    pub fn find_faults(&mut self, target: &str, now_s: f64) -> bool {
        let mut has_fault = false;
        for shard in &mut self.shards {
            shard.ongoing_fault = None;
            let Some(fault) = shard.find_fault(target, now_s) else { continue };
            match fault.recovered_s {
                Some(_) => {
                    shard.result.faults.push(fault);
                    has_fault = true;
                }
                None => shard.ongoing_fault = Some(fault),
            }
        }
        has_fault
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
        let result = |shard: &MeteredShard| {
            let mut result = shard.result.clone();
            result.faults.extend(shard.ongoing_fault.clone());
            result
        };
        self.shards.iter().map(result).collect()
    }
}

impl Member {
    async fn query(&mut self, url: &ClusterUrl, address: &str) -> Result<ServerUsage, Error> {
        let mut link = match self.link.take() {
            Some(link) => link,
            None => url.connect(address).await?,
        };
        let usage = link.usage().await?;
        self.link = Some(link);
        Ok(usage)
    }
}

impl MeteredShard {
    async fn sample(&mut self, url: &ClusterUrl) {
        let queries = self.members.iter_mut().map(async |(address, member)| {
            let outcome = timeout(SAMPLE_TIMEOUT, member.query(url, address)).await;
            (address.clone(), outcome.ok().and_then(Result::ok))
        });
        for (address, usage) in join_all(queries).await {
            self.add_usage(address, usage);
        }
    }

    fn add_usage(&mut self, address: String, now: Option<ServerUsage>) {
        let member = self.members.entry(address).or_default();
        member.responds = now.is_some();
        let Some(now) = now else { return };
        let Some(before) = member.usage.replace(now.clone()) else { return };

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

    /// Returns the response of the member at `address` in the latest sample.
    fn response(&self, address: &str) -> Option<&ServerUsage> {
        self.members.get(address).filter(|member| member.responds)?.usage.as_ref()
    }

    /// Compares the current primary with the last one that responded. A primary that only missed
    /// some samples has no fault, because load can cause that.
    fn find_fault(&mut self, target: &str, now_s: f64) -> Option<ShardFault> {
        let primary = self.layout.primary.clone();
        let fault = |old: &SeenPrimary, kind, what, recovered_s| {
            let target = target.to_owned();
            Some(ShardFault { kind, what, target, began_s: old.seen_s, recovered_s })
        };

        let Some(usage) = self.response(&primary) else {
            let old = self.last_primary.as_ref()?;
            let what = format!("primary {} stopped responding", old.address);
            return fault(old, FaultKind::KillPrimary, what, None);
        };
        if !usage.is_primary {
            return None;
        }

        let run_id = usage.run_id.clone();
        let new = SeenPrimary { address: primary.clone(), run_id: run_id.clone(), seen_s: now_s };
        let old = self.last_primary.replace(new).filter(|old| old.run_id != run_id)?;

        let address = &old.address;
        let (kind, what) = if *address == primary {
            (FaultKind::KillPrimary, format!("primary {address} restarted"))
        } else if self.response(address).is_some_and(|usage| usage.run_id == old.run_id) {
            (
                FaultKind::Failover,
                format!("failover from {address}, which kept running, to {primary}"),
            )
        } else {
            (FaultKind::KillPrimary, format!("{address} stopped responding, {primary} took over"))
        };
        fault(&old, kind, what, Some(now_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a sample of one shard whose primary is the first member, and whose replicas are not
    /// listed. A member has an address, a run ID (empty if it is down) and a command count.
    fn sample(meter: &mut ShardMeter, at_s: f64, members: &[(&str, &str, u64)]) {
        let primary = members[0].0.to_owned();
        let slots = vec![0..=4, 5..=9];
        meter.update_layout(vec![Shard { primary, replicas: vec![], slots }], &[5, 50]);
        for (place, &(address, run_id, commands)) in members.iter().enumerate() {
            let (run_id, cpu_s) = (run_id.to_owned(), commands as f64);
            let usage = ServerUsage { run_id, is_primary: place == 0, commands, cpu_s };
            let response = Some(usage).filter(|usage| !usage.run_id.is_empty());
            meter.shards[0].add_usage(address.to_owned(), response);
        }
        meter.find_faults("unary", at_s);
    }

    #[test]
    fn a_shard_keeps_its_totals_across_a_failover_and_a_restart() {
        let mut meter = ShardMeter::default();
        sample(&mut meter, 0.0, &[("a", "a1", 1000), ("b", "b1", 500)]);
        sample(&mut meter, 1.0, &[("a", "a1", 1100), ("b", "b1", 510)]);
        sample(&mut meter, 2.0, &[("b", "b1", 511), ("a", "a2", 2)]);
        sample(&mut meter, 3.0, &[("b", "b1", 711), ("a", "a2", 22)]);

        let [shard] = &meter.results()[..] else { panic!("{:?}", meter.results()) };
        assert_eq!((shard.primary.as_str(), &shard.lock_slots), ("b", &vec![5]));
        assert_eq!((shard.commands, shard.cpu_s), (Some(300), Some(300.0)));
        assert_eq!(shard.replica_cpu_s, Some(33.0));
    }

    #[test]
    fn only_a_replaced_or_missing_primary_is_a_fault() {
        let mut meter = ShardMeter::default();
        let history: [&[_]; 8] = [
            &[("a", "a1", 0)],
            &[("a", "", 0)],
            &[("a", "a1", 0)],
            &[("a", "", 0)],
            &[("b", "b1", 0), ("a", "", 0)],
            &[("c", "c1", 0), ("b", "b1", 0)],
            &[("c", "c2", 0)],
            &[("c", "", 0)],
        ];
        for (second, members) in (0..).zip(history) {
            sample(&mut meter, f64::from(second), members);
        }

        let [shard] = &meter.results()[..] else { panic!("{:?}", meter.results()) };
        let faults = shard.faults.iter().map(|it| (it.began_s, it.recovered_s, it.what.as_str()));
        let expected = [
            (2.0, Some(4.0), "a stopped responding, b took over"),
            (4.0, Some(5.0), "failover from b, which kept running, to c"),
            (5.0, Some(6.0), "primary c restarted"),
            (6.0, None, "primary c stopped responding"),
        ];
        assert_eq!(Vec::from_iter(faults), expected);
    }
}
