//! Injects faults into a local Redis Cluster: failovers, killed servers and hash slot migrations.

use super::{RedisCluster, wait_for};
use crate::dev::{DevError, spawn, wait_until_ready};

/// The number of keys that one `MIGRATE` command moves.
const KEYS_PER_MIGRATE: &str = "100";

impl RedisCluster {
    /// Runs a lossless `CLUSTER FAILOVER` on the shard that serves the hash slot `slot`. Returns
    /// the index of the new primary.
    pub fn fail_over(&self, slot: u16) -> Result<usize, DevError> {
        let replica = self.replica_of(self.primary_of(slot)?)?;
        self.promote(replica, &[])?;
        Ok(replica)
    }

    /// Runs `CLUSTER FAILOVER` with `options`, such as `TAKEOVER`, until `replica` is a primary.
    pub fn promote(&self, replica: usize, options: &[&str]) -> Result<(), DevError> {
        let mut checks = 0;
        wait_for("a failover", || {
            if self.command(replica, &["ROLE"]).ok()?.first()? == "master" {
                return Some(());
            }

            // Redis abandons a manual failover after 5 seconds.
            if checks % 120 == 0 {
                self.command(replica, &[&["CLUSTER", "FAILOVER"], options].concat()).ok()?;
            }
            checks += 1;
            None
        })
    }

    /// Sends `SIGKILL` to the Redis server at index `member`.
    pub fn kill(&mut self, member: usize) {
        self.servers.nodes[member].child.terminate();
    }

    /// Restarts the killed Redis server with the index `member`, on the same ports and with the
    /// same cluster node ID.
    ///
    /// The server is killed when the calling *thread* exits.
    pub fn restart(&mut self, member: usize) -> Result<(), DevError> {
        let killed = &self.servers.nodes[member];
        let restarted = wait_for("the killed Redis server to restart", || {
            let options = killed.options.clone();
            let mut server = spawn(&self.program, &killed.home, killed.address, options).ok()?;
            let is_ready = wait_until_ready(&mut server).ok()?;
            if is_ready { Some(server) } else { None }
        })?;

        self.servers.nodes[member] = restarted;
        Ok(())
    }

    /// Moves `slot` key by key to the primary `target`, as `redis-cli --cluster reshard` does.
    pub fn move_slot(&self, slot: u16, target: usize) -> Result<(), DevError> {
        let source = self.begin_migration(slot, target)?;
        self.finish_migration(slot, source, target)
    }

    /// Marks `slot` as migrating to the primary `target`, and returns its current primary.
    pub fn begin_migration(&self, slot: u16, target: usize) -> Result<usize, DevError> {
        let source = self.primary_of(slot)?;
        self.set_slot(target, slot, &["IMPORTING", &self.id(source)?])?;
        self.set_slot(source, slot, &["MIGRATING", &self.id(target)?])?;
        Ok(source)
    }

    /// Moves `keys` from one Redis server to another during a hash slot migration.
    ///
    /// `source` and `target` are the indexes of the two servers.
    pub fn migrate_keys(
        &self,
        source: usize,
        target: usize,
        keys: &[&str],
    ) -> Result<(), DevError> {
        let port = self.members()[target].address().port().to_string();
        let command = ["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "REPLACE", "KEYS"];
        self.command(source, &[&command, keys].concat()).map(drop)
    }

    /// Moves the remaining keys of a migrating slot, and assigns it to `target`.
    pub fn finish_migration(
        &self,
        slot: u16,
        source: usize,
        target: usize,
    ) -> Result<(), DevError> {
        loop {
            let list = ["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), KEYS_PER_MIGRATE];
            let keys = self.command(source, &list)?;
            if keys.is_empty() {
                break;
            }
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            self.migrate_keys(source, target, &keys)?;
        }

        let id = self.id(target)?;
        let others = self.primaries().into_iter().filter(|primary| *primary != target);
        self.set_slot(target, slot, &["NODE", &id])?;
        for primary in others {
            self.set_slot(primary, slot, &["NODE", &id])?;
        }
        Ok(())
    }

    /// Runs `CLUSTER SETSLOT` on the Redis server with the index `member`.
    pub fn set_slot(&self, member: usize, slot: u16, state: &[&str]) -> Result<(), DevError> {
        self.command(member, &[&["CLUSTER", "SETSLOT", &slot.to_string()], state].concat())
            .map(drop)
    }
}
