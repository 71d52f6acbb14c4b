//! Finds and verifies the server of a Redis Cluster hash slot that is used as a lock node.
//!
//! All keys of such a node (a slot node) are in that one hash slot.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::mutant;
use redlockd_engine::nodes::primary_selection::{RecordOrigin, voting_slot};

use super::cluster_members::{ClusterMembers, SlotMap};
use super::dialer::{Dialer, ServerEndpoint};
use crate::node::address::ServerAddress;
use crate::node::address::topology::HostPort;
use crate::node::connect::socket::RedisConnection;
use crate::node::pipeline::CommandTransport;
use crate::node::reserved_keys::RECORD_KEY;
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::wire::scripts::Scripts;
use crate::node::wire::server_info::{config_value, field, first_text, unusable_info};
use crate::node::wire::slot_commands::{ABSENT_KEY, SlotAccess, SlotCommandRewriter, slot_prefix};
use crate::node::{ConnectionError, DiscoveredPrimary, HashSlotProblem, LinkError};

const MIGRATION_SCRIPT: &str = include_str!("../../../../../../lua/slot_migration.lua");

/// The first major version of Redis with sharded pub/sub.
const MIN_MAJOR_VERSION: u32 = 7;

/// The first major version of Redis and Valkey in which `SCAN` visits only one hash slot if the
/// pattern contains a hash tag.
const SLOT_SCAN_MAJOR_VERSION: u32 = 8;

/// An error with which a cluster member refuses to serve a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HashSlotError {
    /// Another server owns the slot.
    Moved,
    Migrating,
    ClusterDown,
}

impl HashSlotError {
    fn of(error: &[u8]) -> Option<Self> {
        match error.split(|byte| *byte == b' ').next()? {
            b"MOVED" | b"READONLY" => Some(Self::Moved),
            b"ASK" | b"TRYAGAIN" => Some(Self::Migrating),
            b"CLUSTERDOWN" => Some(Self::ClusterDown),
            _ => None,
        }
    }

    /// Returns the Redis Cluster errors, such as `MOVED`, in the replies to one pipeline.
    ///
    /// `exec` is the position of the `EXEC` reply, whose nested errors are parsed as strings.
    fn all_in(replies: &[RespReply], exec: Option<usize>) -> impl Iterator<Item = Self> {
        let results = match exec.and_then(|position| replies.get(position)) {
            Some(Ok(RespValue::List(results))) => &results[..],
            _ => &[],
        };
        let results = results.iter().filter_map(|result| match result {
            RespValue::Bytes(error) => Some(&**error),
            _ => None,
        });
        let errors = replies.iter().filter_map(|reply| Some(reply.as_ref().err()?.as_bytes()));
        errors.chain(results).filter_map(Self::of)
    }
}

/// The state that all connections to one Redis Cluster hash slot share.
pub(super) struct SlotNode {
    slot: u16,
    /// All hash slots that the URL configures as lock nodes, each with its key prefix.
    slots: Vec<(u16, String)>,
    pub members: ClusterMembers,
    commands: SlotCommandRewriter,
    /// The `run_id` of the server on which this slot was seen migrating.
    ///
    /// Cleared once the node's membership record has been invalidated.
    migrated_from: Mutex<Option<Arc<str>>>,
}

impl SlotNode {
    pub(super) fn new(slot: u16, slots: Vec<u16>, seeds: Vec<HostPort>, scripts: &Scripts) -> Self {
        Self {
            slot,
            slots: slots.into_iter().map(|slot| (slot, slot_prefix(slot))).collect(),
            members: ClusterMembers::new(seeds),
            commands: SlotCommandRewriter::new(slot, SlotAccess::Cluster, scripts),
            migrated_from: Mutex::default(),
        }
    }

    /// Returns the prefix of the node's sharded pub/sub channels.
    pub(super) fn channel_prefix(&self) -> Option<String> {
        if mutant!("slot-events-are-broadcast") {
            return None;
        }
        Some(self.commands.prefix.clone())
    }

    pub(super) async fn find_primary(
        &self,
        dialer: &Dialer,
        login: &ServerAddress,
    ) -> Result<ServerEndpoint, LinkError> {
        self.members.find_primary(self.slot, dialer, login).await
    }

    /// Sends a pipeline to the slot's server. Fails if any command gets a Redis Cluster error.
    ///
    /// The whole pipeline fails because the other commands might have seen only a part of the data.
    pub(super) async fn exchange(
        &self,
        socket: &RedisConnection,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let mut pipeline = Vec::with_capacity(1024);
        write(&mut pipeline);
        let mut exec = None;
        let replies =
            socket.exchange(commands, |out| exec = self.commands.rewrite(&pipeline, out)).await?;

        let refusal = HashSlotError::all_in(&replies, exec)
            .max_by_key(|refusal| *refusal == HashSlotError::Migrating);
        if mutant!("redirects-are-ignored") {
            return Ok(replies);
        }
        match refusal {
            None => Ok(replies),
            Some(HashSlotError::Moved) => Err(self.moved()),
            Some(HashSlotError::ClusterDown) => Err(closed(HashSlotProblem::ClusterDown)),
            Some(HashSlotError::Migrating) => {
                *self.migrated_from.lock() = socket.planner.monitor.run_id.get().cloned();
                Err(closed(HashSlotProblem::Migrating))
            }
        }
    }

    fn moved(&self) -> ConnectionError {
        closed(format_args!("slot {} has moved to another server", self.slot))
    }

    /// Encodes the commands of [`Self::inspect`]: five, and then one per configured slot.
    fn write_inspection(&self, out: &mut Vec<u8>) {
        resp::write_command(out, &["INFO"]);
        resp::write_command(out, &["CLUSTER", "SLOTS"]);
        resp::write_command(out, &["CONFIG", "GET", "cluster-require-full-coverage"]);
        resp::write_command(out, &["CONFIG", "GET", "cluster-node-timeout"]);
        resp::write_command(out, &["CLUSTER", "GETKEYSINSLOT", &self.slot.to_string(), "1"]);

        for (_, prefix) in &self.slots {
            let record = format!("{prefix}{RECORD_KEY}");
            let mut absent = format!("{prefix}{ABSENT_KEY}");
            if mutant!("migrating-slot-is-used") {
                absent.clone_from(&record);
            }
            resp::write_command(out, &["MGET", &record, &absent]);
        }
    }

    /// Checks that a newly connected server owns this hash slot and can be used as a lock node.
    pub(super) async fn inspect(
        &self,
        socket: &RedisConnection,
        server: &ServerEndpoint,
    ) -> Result<DiscoveredPrimary, ConnectionError> {
        let mut replies = socket
            .exchange(5 + self.slots.len(), |out| self.write_inspection(out))
            .await?
            .into_iter();
        let mut next = || replies.next().unwrap_or(Ok(RespValue::Nil));
        let info = match next() {
            Ok(RespValue::Bytes(info)) => String::from_utf8_lossy(&info).into_owned(),
            Ok(_) => return Err(unusable_info("the reply to INFO is not a string")),
            Err(error) => return Err(LinkError::from_reply(&error).into()),
        };

        let mut placement =
            DiscoveredPrimary { is_slot: true, ..DiscoveredPrimary::on(&server.address) };
        let version = field(&info, "valkey_version").or(field(&info, "redis_version"));
        let major = version.and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        if field(&info, "cluster_enabled") != Some("1") {
            return Ok(DiscoveredPrimary {
                problem: Some(HashSlotProblem::NotACluster),
                ..placement
            });
        }
        if major < Some(MIN_MAJOR_VERSION) {
            return Ok(DiscoveredPrimary { problem: Some(HashSlotProblem::TooOld), ..placement });
        }

        let map = SlotMap::parse(next(), server)?;
        if !self.members.is_same_cluster(&map) {
            return Err(closed(format_args!("{} has left the cluster", server.address)));
        }
        placement.one_slot_per_primary = map.one_slot_per_primary();
        placement.requires_full_coverage = config_value(next()).as_deref() == Some("yes");
        placement.node_timeout =
            config_value(next()).and_then(|ms| ms.parse().ok()).map(Duration::from_millis);

        let can_list_slot = next().is_ok();
        if major < Some(SLOT_SCAN_MAJOR_VERSION) && !can_list_slot {
            let keys =
                field(&info, "db0").and_then(|line| line.strip_prefix("keys=")?.split(',').next());
            placement.keys_per_scan = keys.and_then(|keys| keys.parse().ok()).unwrap_or_default();
        }

        placement.problem = self.ownership_problem(replies, &info)?;
        self.invalidate_after_migration(socket, placement.problem.is_none()).await?;
        Ok(placement)
    }

    /// Returns the problem that excludes this hash slot from the quorum, if there is one.
    ///
    /// `info` is the connected server's `INFO`. `records` has one reply per configured hash slot,
    /// from reading that slot's membership record on the server.
    fn ownership_problem(
        &self,
        records: impl Iterator<Item = RespReply>,
        info: &str,
    ) -> Result<Option<HashSlotProblem>, ConnectionError> {
        let run_id = field(info, "run_id").unwrap_or_default();
        let previous_replid = field(info, "master_replid2");

        let mut owned = Vec::new();
        for ((slot, _), reply) in self.slots.iter().zip(records) {
            match reply {
                Ok(values) => {
                    let origin = RecordOrigin::of(first_text(&values), run_id, previous_replid);
                    owned.push((*slot, origin));
                }
                Err(_) if *slot != self.slot => {}
                Err(error) => {
                    return match HashSlotError::of(error.as_bytes()) {
                        None => Err(LinkError::from_reply(&error).into()),
                        Some(HashSlotError::Moved) => Err(self.moved()),
                        Some(HashSlotError::ClusterDown) => Ok(Some(HashSlotProblem::ClusterDown)),
                        Some(HashSlotError::Migrating) => {
                            *self.migrated_from.lock() = Some(run_id.into());
                            Ok(Some(HashSlotProblem::Migrating))
                        }
                    };
                }
            }
        }

        let other = voting_slot(owned).filter(|slot| *slot != self.slot);
        if mutant!("each-slot-votes") {
            return Ok(None);
        }
        Ok(other.map(|voting_slot| HashSlotProblem::SharedPrimary { voting_slot }))
    }

    /// Marks the node as having lost data if its hash slot was seen migrating.
    ///
    /// A migration counts as data loss, so this invalidates the node's membership record.
    ///
    /// If the server refuses the write, this fails only if `would_vote` is set. Otherwise the next
    /// connection tries again.
    async fn invalidate_after_migration(
        &self,
        socket: &RedisConnection,
        would_vote: bool,
    ) -> Result<(), ConnectionError> {
        let run_id = self.migrated_from.lock().clone();
        let Some(run_id) = run_id else { return Ok(()) };
        if mutant!("migration-is-not-data-loss") {
            return Ok(());
        }

        let key = format!("{}{RECORD_KEY}", self.commands.prefix);
        let command = ["EVAL", MIGRATION_SCRIPT, "1", &key, &run_id];
        match socket.exchange(1, |out| resp::write_command(out, &command)).await?.remove(0) {
            Ok(_) => *self.migrated_from.lock() = None,
            Err(error) if would_vote => return Err(LinkError::from_reply(&error).into()),
            Err(_) => {}
        }
        Ok(())
    }
}

fn closed(why: impl ToString) -> ConnectionError {
    ConnectionError::Closed(why.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_found_in_replies_and_in_the_results_of_a_transaction() {
        for (error, expected) in [
            ("MOVED 5000 127.0.0.1:7001", HashSlotError::Moved),
            ("READONLY You can't write against a read only replica.", HashSlotError::Moved),
            ("ASK 5000 127.0.0.1:7001", HashSlotError::Migrating),
            ("TRYAGAIN Multiple keys request during rehashing of slot", HashSlotError::Migrating),
            ("CLUSTERDOWN The cluster is down", HashSlotError::ClusterDown),
        ] {
            let found = |replies: &[RespReply], exec| {
                HashSlotError::all_in(replies, exec).collect::<Vec<_>>()
            };
            assert_eq!(found(&[Ok(RespValue::Done), Err(error.into())], None), [expected]);
            let results = [Ok(RespValue::List(vec![RespValue::Bytes(error.as_bytes().into())]))];
            assert_eq!(found(&results, Some(0)), [expected]);
            // Outside a transaction, the same text is a stored value.
            assert_eq!(found(&results, None), []);
        }
        assert_eq!(HashSlotError::of(b"EXECABORT Transaction discarded"), None);
    }
}
