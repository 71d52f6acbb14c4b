//! Further servers, moving hostnames, and the replication state behind a Redis Cluster or Sentinel.

use std::sync::Arc;

use redlockd_engine::nodes::membership_record::MembershipRecord;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use redlockd_redis::node::{DiscoveredPrimary, ServerInfo};

use super::net::NetworkRoute;
use super::redis_host::RedisHost;
use super::{World, WorldState};
use crate::oracle::history::RunTime;

/// The way in which the proxies find the server of every node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Topology {
    #[default]
    Plain,
    Slots,
    Sentinel,
}

/// The fields of a server's `INFO` that describe its last promotion or demotion.
#[derive(Clone, Debug, Default)]
pub struct ReplicationState {
    /// The replication ID of the primary that the server follows, or `None` for a primary.
    pub follows: Option<Arc<str>>,
    pub previous_replid: Arc<str>,
    pub second_offset: i64,
    pub backlog_start: i64,
    /// The `config-epoch` under which Sentinel names the server as the primary.
    pub config_epoch: u64,
}

impl RedisHost {
    /// Returns the probe result of a primary or a demoted server, or `None` if the server is stopped.
    pub fn probe(&self) -> Option<ServerInfo> {
        let mut probe = self.server.probe();
        let Some(replid) = &self.replication.follows else { return self.up.then_some(probe) };
        probe.role = "slave".into();
        probe.replication.replid = replid.clone();
        Some(probe)
    }

    /// Returns the part of `INFO` that the proof of a lossless failover reads.
    pub fn info(&self, now: RunTime) -> String {
        let probe = self.server.probe();
        let state = &self.replication;
        let role = if state.follows.is_some() { "slave" } else { "master" };
        let replid = state.follows.as_ref().unwrap_or(&probe.replication.replid);
        let ReplicationState { previous_replid, second_offset, backlog_start, .. } = state;
        let evicted_keys = self.server.evicted_keys();
        format!(
            "run_id:{}\nserver_time_usec:{}\nevicted_keys:{evicted_keys}\nrole:{role}\n\
             master_replid:{replid}\nmaster_replid2:{previous_replid}\n\
             second_repl_offset:{second_offset}\nrepl_backlog_first_byte_offset:{backlog_start}\n",
            probe.run_id,
            self.wall_clock(now).micros,
        )
    }
}

impl WorldState {
    /// Returns what a discovery reports about the server at `site`.
    pub fn placement(&self, site: usize) -> Option<DiscoveredPrimary> {
        let host = &self.sites[site];
        let mut placement = DiscoveredPrimary::default();
        placement.is_slot = self.topology == Topology::Slots;
        placement.config_epoch = (!placement.is_slot).then_some(host.replication.config_epoch);
        (self.topology != Topology::Plain && !host.is_counter).then_some(placement)
    }
}

impl World {
    /// Starts one more empty server with the clock of `like`, and returns its site.
    pub fn add_server(&self, like: usize) -> usize {
        let state = &mut *self.shared.state();
        let site = state.sites.len();
        let host = state.with_rng(|rng| RedisHost::new(site, &self.size, rng));
        state.sites.push(RedisHost { clock: state.sites[like].clock, ..host });
        state.dns.iter_mut().for_each(|names| names.push(site));
        state.routes.iter_mut().for_each(|all| all.push(NetworkRoute::usual(self.size.latency)));
        site
    }

    /// Makes one proxy resolve `hostname` to `site`, and cuts its connections to the previous server.
    pub fn point_hostname(&self, proxy: usize, hostname: usize, site: usize) {
        self.shared.note(format_args!("the name of {hostname} leads proxy {proxy} to {site}"));
        let previous = std::mem::replace(&mut self.shared.state().dns[proxy][hostname], site);
        let wires = self.shared.state().sites[previous].wires.clone();
        for wire in wires.iter().filter(|wire| wire.proxy == proxy && previous != site) {
            wire.cut(&self.shared, &self.proxy(proxy).gate, "its name leads elsewhere");
        }
    }

    /// Returns the value of a string key on the server at `site`.
    pub fn value_at(&self, site: usize, key: &str) -> Option<String> {
        let now = self.shared.now();
        let host = &self.shared.state().sites[site];
        let keys = host.server.keys(host.wall_clock(now));
        let (_, text, _) = keys.into_iter().find(|(name, ..)| name == key)?;
        String::from_utf8(text?).ok()
    }

    /// Returns the membership record on the server at `site`.
    pub fn record_at(&self, site: usize) -> Option<MembershipRecord> {
        MembershipRecord::parse(&self.value_at(site, RECORD_KEY)?)
    }
}
