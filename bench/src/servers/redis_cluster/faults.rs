//! Fails over, kills or reshards the shards of a temporary Redis Cluster, one at a time.

use std::time::Duration;

use redlockd::dev::DevError;
use redlockd::dev::redis_cluster::RedisCluster;
use tokio::time::Instant;

use super::BenchCluster;
use super::local::LocalCluster;
use crate::Error;
use crate::results::{FaultKind, ShardFault};
use crate::servers::fault::FaultPlan;
use crate::servers::proxy;
use crate::transport::ServerAddress;

/// How long before the end of a replication lag the primary's counters are read.
const LAST_SAMPLE_LEAD: Duration = Duration::from_millis(50);

/// The run that a series of cluster faults belongs to.
pub struct FaultContext<'a> {
    /// The name of the target under load.
    pub target: &'a str,
    /// The proxies that must recover before the next fault.
    pub proxies: &'a [ServerAddress],
    pub run_started: Instant,
    pub window_started: Instant,
    /// The function that prints a progress message.
    pub log: &'a dyn Fn(&str),
}

impl BenchCluster {
    /// Injects the faults of `plan` into the shard of each lock slot in turn.
    ///
    /// A fault is delayed until the cluster and the proxies have recovered from the previous one.
    /// It is skipped if the plan's fault phase has ended by then.
    pub async fn inject(&self, plan: &FaultPlan, context: &FaultContext<'_>) -> Result<(), Error> {
        let local = self.local.as_ref().ok_or("cannot inject faults into an external cluster")?;
        let first = context.window_started + plan.when.at;
        let now_s = || context.run_started.elapsed().as_secs_f64();

        for (number, &slot) in (0..plan.repeats()).zip(self.url.lock_slots.iter().cycle()) {
            tokio::time::sleep_until(first + plan.every * number).await;
            if number > 0 && first.elapsed() >= plan.when.lasts {
                (context.log)("skipping the remaining faults, because the recovery took too long");
                break;
            }

            self.sample().await?;
            let began_s = now_s();
            let (old, old_address) = primary_of(local, slot).await?;
            self.apply(local, plan, slot, old).await?;

            // Until the members agree, the old primary can still claim the slot.
            local.run(|cluster| cluster.wait_until_stable()).await?;
            let (new, new_address) = primary_of(local, slot).await?;
            let what = match plan.kind {
                FaultKind::Reshard => format!("slot {slot} moved to {new_address}"),
                FaultKind::KillPrimary => format!("{old_address} killed, {new_address} took over"),
                _ => format!("planned failover from {old_address} to {new_address}"),
            };

            let recovery = recover(local, new, context.proxies).await;
            let fault = ShardFault {
                kind: plan.kind,
                what: what.clone(),
                target: context.target.to_owned(),
                began_s,
                recovered_s: if recovery.is_ok() { Some(now_s()) } else { None },
            };
            self.meter.lock().await.record_fault(&old_address, fault);
            recovery.map_err(|error| format!("no recovery after a fault ({what}): {error}"))?;

            self.sample().await?;
            (context.log)(&format!("{began_s:.1} s: {what}; recovered at {:.1} s", now_s()));
        }
        Ok(())
    }

    /// Takes `slot` away from the member `primary`, and returns once another member serves it.
    async fn apply(
        &self,
        local: &LocalCluster,
        plan: &FaultPlan,
        slot: u16,
        primary: usize,
    ) -> Result<(), Error> {
        match plan.kind {
            FaultKind::Failover => {
                local.run(move |cluster| cluster.fail_over(slot)).await?;
                self.sample().await
            }
            FaultKind::Reshard => {
                let lock_slots = self.url.lock_slots.clone();
                let spare = local.run(move |cluster| spare_primary(cluster, &lock_slots)).await?;
                let spare = spare.ok_or("cannot reshard: every shard has a lock slot")?;
                local.run(move |cluster| cluster.move_slot(slot, spare)).await
            }
            FaultKind::KillPrimary => self.kill_primary(local, slot, primary, plan.delay).await,
            FaultKind::Stop | FaultKind::Kill | FaultKind::Slow => {
                Err("this fault applies only to plain Redis nodes".into())
            }
        }
    }

    /// Kills `primary` after its replicas have received nothing for `lag`. Restarts it once the
    /// cluster has elected a replica by itself.
    async fn kill_primary(
        &self,
        local: &LocalCluster,
        slot: u16,
        primary: usize,
        lag: Duration,
    ) -> Result<(), Error> {
        if !lag.is_zero() {
            // A wrong password prevents the replicas from reconnecting. Open links are unaffected.
            local
                .run(move |cluster| {
                    set_replication_password(cluster, primary, "wrong")?;
                    cluster.command(primary, &["CLIENT", "KILL", "TYPE", "replica"])
                })
                .await?;

            // The primary's counters die with it, so read them as late as the lag allows.
            let kill_at = Instant::now() + lag;
            tokio::time::sleep(lag.saturating_sub(LAST_SAMPLE_LEAD)).await;
            self.sample().await?;
            tokio::time::sleep_until(kill_at).await;
        }

        local
            .run(move |cluster| {
                cluster.kill(primary);
                set_replication_password(cluster, primary, "")
            })
            .await?;

        primary_of(local, slot).await?;
        self.sample().await?;
        local.run(move |cluster| cluster.restart(primary)).await
    }
}

/// Returns the index and the address of the member that serves `slot`. Waits for one.
async fn primary_of(local: &LocalCluster, slot: u16) -> Result<(usize, String), Error> {
    local
        .run(move |cluster| {
            let member = cluster.primary_of(slot)?;
            Ok((member, cluster.members()[member].address().to_string()))
        })
        .await
}

/// Waits until every proxy uses the member `primary` and reports all nodes as up.
async fn recover(
    local: &LocalCluster,
    primary: usize,
    proxies: &[ServerAddress],
) -> Result<(), Error> {
    let info = local.run(move |cluster| cluster.command(primary, &["INFO", "server"])).await?;
    let run_id: String = redis::InfoDict::new(&info.concat()).get("run_id").unwrap_or_default();
    for address in proxies {
        proxy::wait_until_using(address, &run_id).await?;
    }
    Ok(())
}

/// Returns a primary that serves none of the `lock_slots`.
fn spare_primary(cluster: &RedisCluster, lock_slots: &[u16]) -> Result<Option<usize>, DevError> {
    let used: Vec<usize> =
        lock_slots.iter().map(|slot| cluster.primary_of(*slot)).collect::<Result<_, _>>()?;
    Ok(cluster.primaries().into_iter().find(|primary| !used.contains(primary)))
}

/// Sets the password with which every member but `except` connects to its primary.
fn set_replication_password(
    cluster: &RedisCluster,
    except: usize,
    password: &str,
) -> Result<(), DevError> {
    for member in (0..cluster.members().len()).filter(|member| *member != except) {
        cluster.command(member, &["CONFIG", "SET", "masterauth", password])?;
    }
    Ok(())
}
