//! Controls the simulated servers, proxies and network of one case.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::token::quorum_counter::bucket;
use redlockd_engine::membership::{FencingCounterKind, VoteStatus};
use redlockd_engine::nodes::membership_record::{IncarnationId, MembershipRecord};
use redlockd_redis::node::Operation;
use redlockd_redis::node::reserved_keys::{BLOCK_KEY, COUNTERS_KEY, RECORD_KEY};
use redlockd_redis::node::wire::resp::RespValue;

use super::case::{Fault, NodeSet};
use crate::fake_redis::Snapshot;
use crate::oracle::history::RunTime;
use crate::world::World;
use crate::world::net::{NetworkRoute, OpFilter};
use crate::world::proxy::Proxy;

/// The one-way delay of every message.
pub const LATENCY: Duration = Duration::from_micros(50);

/// The lead of a raised bucket. The failed acquires of one case cannot make up for it.
const BUCKET_LEAD: u64 = 1_000;

const POLL_INTERVAL_MS: u64 = 100;

/// The description of a step that did not have its intended effect, so that the case proves
/// nothing.
pub type Vacuous = &'static str;

/// A proxy and the servers that store the lock according to its configuration.
#[derive(Clone)]
pub struct Endpoint {
    pub proxy: Arc<Proxy>,
    pub nodes: NodeSet,
}

impl Endpoint {
    pub fn all_nodes_vote(&self) -> bool {
        let mut nodes = self.proxy.router.iter().flat_map(|group| group.nodes());
        nodes.all(|node| node.status.vote_status == Some(VoteStatus::Voting))
    }

    /// Drops matching operations to all servers except `reached`, replacing any earlier filter.
    pub fn restrict(&self, reached: NodeSet, filter: OpFilter) {
        self.edit_lines(|site, line| line.drops = (!reached.contains(site)).then_some(filter));
    }

    /// Delays matching operations to all servers except `reached`, until `resume`.
    pub fn stall(&self, reached: NodeSet, filter: OpFilter) {
        self.edit_lines(|site, line| line.stalls = (!reached.contains(site)).then_some(filter));
    }

    pub fn resume(&self) {
        self.edit_lines(|_, line| line.stalls = None);
    }

    pub fn edit_lines(&self, edit: impl Fn(usize, &mut NetworkRoute)) {
        let lines = &mut self.proxy.shared.state().routes[self.proxy.number];
        lines.iter_mut().enumerate().for_each(|(site, line)| edit(site, line));
    }
}

/// Selects operations on locks, their tombstones and token blocks, but not membership traffic.
pub fn is_lock_traffic(op: &Operation) -> bool {
    op.key().starts_with("lock:")
        || matches!(op, Operation::RaiseBlock { .. } | Operation::AddTombstones { .. })
}

pub struct Cluster {
    pub world: Arc<World>,
}

impl Cluster {
    pub fn now(&self) -> RunTime {
        self.world.shared.now()
    }

    pub async fn sleep_ms(&self, ms: u64) {
        self.world.shared.sleep(Duration::from_millis(ms)).await;
    }

    /// Lets the messages in flight arrive.
    pub async fn settle(&self) {
        self.sleep_ms(2).await;
    }

    /// Polls `condition` for longer than any quarantine, list change or migration takes.
    pub async fn wait_for(
        &self,
        failure: Vacuous,
        condition: impl Fn() -> bool,
    ) -> Result<(), Vacuous> {
        let deadline = self.now() + 4 * self.world.size.max_ttl.as_duration();
        while !condition() {
            if self.now() > deadline {
                return Err(failure);
            }
            self.sleep_ms(POLL_INTERVAL_MS).await;
        }
        Ok(())
    }

    /// Waits until every node of the endpoint stores its node list and votes.
    pub async fn wait_for_votes(&self, endpoint: &Endpoint) -> Result<(), Vacuous> {
        let count = endpoint.nodes.count();
        let has_list = |site| {
            MembershipRecord::parse(&self.get(site, RECORD_KEY))
                .is_some_and(|record| record.nodes.len() == count)
        };
        self.wait_for("a node never votes", || {
            endpoint.all_nodes_vote()
                && endpoint.proxy.router.weakest().quorum().listed() == count
                && endpoint.nodes.iter().all(has_list)
        })
        .await
    }

    pub fn start_proxy(&self, nodes: NodeSet) -> Endpoint {
        Endpoint {
            proxy: self
                .world
                .add_proxy(&Vec::from_iter(nodes.iter()), NetworkRoute::fixed(LATENCY)),
            nodes,
        }
    }

    /// Starts a proxy with all initial nodes and a key prefix of its own.
    pub fn start_proxy_with_other_prefix(&self) -> Endpoint {
        let size = self.world.size;
        let sites = Vec::from_iter(0..self.world.size.nodes);
        let mut config = size.cluster(0, false);
        config.group.key_prefix = "other:".into();
        Endpoint {
            proxy: self.world.add_configured_proxy(&sites, NetworkRoute::fixed(LATENCY), config),
            nodes: (0..size.nodes).collect(),
        }
    }

    /// Returns the server index of the designated counter.
    pub fn counter_site(&self) -> usize {
        self.world.size.nodes
    }

    /// Returns the servers that a list change adds, or that form the destination of a migration.
    pub fn spare_sites(&self) -> impl Iterator<Item = usize> {
        self.world.size.nodes + 1..=2 * self.world.size.nodes
    }

    pub fn snapshot(&self, site: usize) -> Snapshot {
        self.world.shared.state().sites[site].server.snapshot()
    }

    /// Applies a fault. Unless it restarts empty, the server continues with the data of `stale`.
    pub fn inject(&self, site: usize, fault: Fault, stale: Snapshot) {
        let shared = &self.world.shared;
        shared.note(format_args!("sweep: {fault:?} on server {site}"));

        let mut wires = Vec::new();
        {
            let site = &mut shared.state().sites[site];
            match fault {
                Fault::RestartEmpty
                | Fault::RestartDuringPipeline
                | Fault::RestartWithOtherPrefix
                | Fault::Restore(_) => {
                    wires = site.crash();
                    site.server.restore(stale);
                    site.restart(|_| matches!(fault, Fault::Restore(_)));
                }
                Fault::Failover(_) | Fault::HiddenFailover | Fault::PartitionedFailover => {
                    site.server.fail_over(stale, "promoted")
                }
                Fault::Failback => site.server.fail_back(stale, "promoted"),
            }
        }

        for wire in wires {
            wire.cut(shared, &self.world.proxy(wire.proxy).gate, "the server restarted");
        }
    }

    /// Runs a command directly on a server. Returns its string reply, or an empty string.
    pub fn command(&self, site: usize, words: &[&str]) -> String {
        let site = &mut self.world.shared.state().sites[site];
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        match site
            .server
            .eval(site.wall_clock(self.now()), "return redis.call(unpack(ARGV))", &words)
            .unwrap()
        {
            RespValue::Bytes(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            _ => String::new(),
        }
    }

    fn get(&self, site: usize, key: &str) -> String {
        self.command(site, &["GET", key])
    }

    /// Returns the incarnation ID in a server's membership record, or `None` if it has no record.
    pub fn incarnation(&self, site: usize) -> Option<IncarnationId> {
        MembershipRecord::parse(&self.get(site, RECORD_KEY)).map(|record| record.id)
    }

    /// Returns a node's token bucket for `name`, or the end of its token block.
    pub fn counter(&self, site: usize, name: &str) -> u64 {
        let number = |text: String| {
            text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(0_u64)
        };
        let field = |field: &str| number(self.command(site, &["HGET", COUNTERS_KEY, field]));
        match self.world.size.counter {
            FencingCounterKind::Designated => number(self.get(site, BLOCK_KEY)),
            FencingCounterKind::Quorum => field("base").max(field(&bucket(name).to_string())),
        }
    }

    /// Raises a node's token bucket, as many acquires that missed the other nodes would.
    pub fn raise_bucket(&self, site: usize, name: &str) {
        let raised = self.counter(site, name) + BUCKET_LEAD;
        self.command(site, &["HSET", COUNTERS_KEY, &bucket(name).to_string(), &raised.to_string()]);
    }

    /// Returns each lock value on a server with its expiry time.
    pub fn locks(&self, site: usize) -> Vec<(Vec<u8>, RunTime)> {
        self.world.shared.state().sites[site].locks(self.now())
    }

    /// Returns all servers, but of `nodes` only the least favourable quorum: the nodes whose locks
    /// expire first and, among equals, whose counters are lowest.
    pub fn weakest_quorum(&self, nodes: NodeSet, name: &str) -> NodeSet {
        let mut sorted = Vec::from_iter(nodes.iter());
        sorted.sort_by_cached_key(|site| {
            (self.locks(*site).iter().map(|lock| lock.1).max(), self.counter(*site, name))
        });
        NodeSet::ALL.without(sorted.into_iter().skip(nodes.count() / 2 + 1).collect())
    }
}
