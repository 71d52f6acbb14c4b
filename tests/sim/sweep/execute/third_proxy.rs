//! The faults in which a third proxy has another view of the nodes than the one that probes.

use std::time::Duration;

use super::{RECONNECT_MS, Run, STEP_MS, require};
use crate::sweep::case::{Fault, NodeSet};
use crate::sweep::cluster::{Endpoint, Vacuous};
use crate::sweep::holder::Holder;
use crate::sweep::requests::ttl;
use crate::world::proxy::FAILOVER_MARGIN;

impl Run<'_> {
    async fn start_third_proxy(&self) -> Result<Endpoint, Vacuous> {
        let third = self.cluster.start_proxy(self.current.nodes);
        self.cluster.wait_for_votes(&third).await.map(|()| third)
    }

    async fn restart_and_wait_for_detection(
        &mut self,
        site: usize,
        detector: &Endpoint,
    ) -> Result<(), Vacuous> {
        self.cluster.inject(site, Fault::RestartEmpty, self.stale_data.take().unwrap());
        self.cluster.sleep_ms(RECONNECT_MS).await;
        require(!detector.all_nodes_vote(), "the data loss is not detected")
    }

    /// Lets a rival's `SET` reach the node before its resync, and the rest of the pipeline after it.
    pub(super) async fn restart_during_pipeline(&mut self, site: usize) -> Result<(), Vacuous> {
        let third = self.start_third_proxy().await?;
        let current = self.current.clone();

        // The other proxy must run the recovery.
        self.cluster.world.shared.state().routes[third.proxy.number][site].requests_held_until =
            self.cluster.now() + Duration::from_millis(RECONNECT_MS / 2);
        self.restart_and_wait_for_detection(site, &current).await?;

        third.edit_lines(|other, line| line.interrupts_pipelines = other == site);
        let rival =
            tokio::spawn(Holder::acquire(third.proxy.clone(), self.case.rival_request(self.ttl)));
        self.cluster.settle().await;
        third.proxy.extend_deadlines(self.cluster.world.size.node_timeout);

        self.cluster.wait_for_votes(&current).await?;
        third.edit_lines(|_, line| line.interrupts_pipelines = false);
        if let Some(mut rival) = rival.await.unwrap() {
            // A lease that is released at the instant of its grant overlaps nothing.
            self.cluster.settle().await;
            rival.release(&third.proxy, Duration::ZERO).await;
        }

        self.cluster.settle().await;
        third.proxy.kill();
        Ok(())
    }

    /// Lets a proxy that does not serve the lock's key prefix recover the node.
    pub(super) async fn restart_with_other_prefix(&mut self, site: usize) -> Result<(), Vacuous> {
        let third = self.cluster.start_proxy_with_other_prefix();
        self.cluster.wait_for_votes(&third).await?;
        self.current.stall(NodeSet::EMPTY, |_| true);
        self.restart_and_wait_for_detection(site, &third).await?;
        self.cluster.wait_for_votes(&third).await?;
        self.current.resume();
        self.cluster.sleep_ms(RECONNECT_MS).await;
        self.cluster.wait_for_votes(&self.current).await
    }

    /// Renews the lease through the old primary and half of the other nodes, while a rival tries the
    /// promoted replica and the remaining nodes for longer than a quarantine.
    pub(super) async fn fail_over_during_partition(&mut self, site: usize) -> Result<(), Vacuous> {
        let third = self.start_third_proxy().await?;
        let world = &self.cluster.world;
        let others = self.current.nodes.iter().filter(|node| *node != site);
        let old_side: NodeSet = others.take(self.case.nodes / 2).chain([site]).collect();
        let end = self.cluster.now() + FAILOVER_MARGIN + self.ttl.as_duration() * 3 / 2;

        third.restrict(old_side.iter().chain([self.cluster.counter_site()]).collect(), |_| true);
        self.current.restrict(NodeSet::ALL.without(old_side), |_| true);
        world.promote_replica(site, self.stale_data.take().unwrap());
        world.repoint_hostname(self.current.proxy.number, site);

        let holder = self.probes.holder.as_ref().unwrap();
        let renewals = async {
            loop {
                holder.rely_on(third.proxy.renew(&holder.id, self.ttl)).await;
                self.cluster.sleep_ms(STEP_MS).await;
            }
        };
        let rivals = async {
            while self.cluster.now() < end {
                Holder::acquire(self.current.proxy.clone(), self.case.rival_request(ttl(500)))
                    .await;
                self.cluster.sleep_ms(RECONNECT_MS).await;
            }
        };

        tokio::select! {
            biased;
            () = rivals => {}
            () = renewals => {}
        }

        third.proxy.kill();
        world.stop_server(site);
        // The promoted replica takes the old primary's place, where the probes expect it.
        self.current.proxy.kill();
        world.shared.state().sites.swap(site, site + self.case.nodes + 1);
        self.current = self.cluster.start_proxy(self.current.nodes);
        self.cluster.wait_for_votes(&self.current).await
    }
}
