//! Removes the redlockd cluster that a load test has created on external Redis servers.
//!
//! Its node list, counter and policy would otherwise apply to a later deployment on those servers.
//! Every key is found by its name, because a scan would take longer the more keys other programs
//! have.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::membership::listed_key_prefixes;
use redlockd_redis::node::reserved_keys::RECORD_KEY;
use tokio::time::Instant;

use super::block_on;
use super::lock_log::LockLog;
use super::redis_admin::{RedisAdminClient, mask_passwords};
use super::survey::NodeLocation;
use crate::{Error, output};

/// The text that the run appends to the key prefix on servers that it bootstraps.
///
/// A node votes only for the key prefixes that its membership record lists. Any other prefix there
/// therefore reveals another proxy, even one that has stopped and left locks behind.
pub const KEY_PREFIX_SUFFIX: &str = "bench/";

/// The expiring key that every running proxy refreshes, also on its counter server.
const SERVERS_IN_USE_KEY: &str = "redlockd:in-use:servers";

/// The key that lists the keys of the wait queue reports.
const WAIT_REPORTS_KEY: &str = "redlockd:waits";

/// The keys that show that a server belongs to a deployment.
const DEPLOYMENT_KEYS: [&str; 9] = [
    "redlockd:fence:buckets",
    "redlockd:fence:ceiling",
    "redlockd:fence:counter",
    "redlockd:fence:replid",
    "redlockd:in-use:max-ttl",
    "redlockd:in-use:nodes",
    "redlockd:in-use:resume",
    "redlockd:in-use:wait",
    SERVERS_IN_USE_KEY,
];

/// The other keys with a fixed name that a proxy or the `bare` target writes.
const OTHER_KEYS: [&str; 13] = [
    RECORD_KEY,
    "redlockd:about:probe",
    "redlockd:bench:tokens",
    "redlockd:ended",
    "redlockd:epoch",
    "redlockd:evictions",
    "redlockd:evictions:statistics",
    "redlockd:holds",
    "redlockd:holds:marked",
    "redlockd:identity",
    "redlockd:migration",
    "redlockd:replicated",
    "redlockd:trial",
];

/// The start of the key that lists the turn requests for an exclusive lock's key.
const TURN_INDEX_PREFIX: &str = "redlockd:turn:1:";

/// The time after which an in-use key on the counter server must be another proxy's. Its TTL is
/// 3 seconds by default.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(11);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A guard that deletes the keys of the run, unless another proxy has used the servers.
///
/// It must be dropped outside a runtime, after the run's own proxy has stopped.
pub struct Cleanup {
    /// Each server, with the keys of a fixed name that it lacked before the run.
    servers: Vec<(NodeLocation, Vec<String>)>,
    counter: Option<NodeLocation>,
    key_prefix: String,
    log: Arc<LockLog>,
}

impl Cleanup {
    /// Records which reserved keys exist. `key_prefix` must end with [`KEY_PREFIX_SUFFIX`].
    ///
    /// Fails if a deployment uses one of the servers, because its keys would look like the run's.
    pub async fn prepare(
        nodes: Vec<NodeLocation>,
        counter: Option<NodeLocation>,
        key_prefix: String,
        log: Arc<LockLog>,
    ) -> Result<Self, Error> {
        let locations = nodes.into_iter().chain(counter.clone());
        let servers = try_join_all(locations.map(find_unused_keys)).await?;
        Ok(Self { servers, counter, key_prefix, log })
    }

    async fn run(&self) -> Result<(), Error> {
        if self.is_counter_in_use().await? || self.has_other_key_prefix().await? {
            output::note(
                "Another proxy has used the Redis servers, so the redlockd:* keys remain.",
            );
            return Ok(());
        }

        let deletions = self.servers.iter().map(|(server, keys)| self.delete_keys(server, keys));
        try_join_all(deletions).await.map(drop)
    }

    /// Returns whether a proxy uses the counter server. If the server has other clients, this waits
    /// for the in-use key of the run's own proxy to expire.
    async fn is_counter_in_use(&self) -> Result<bool, Error> {
        let Some(counter) = &self.counter else { return Ok(false) };
        let mut link = counter.connect().await?;
        let deadline = Instant::now() + IN_USE_TIMEOUT;

        loop {
            let is_final = Instant::now() > deadline;
            let is_alone = link.info("clients", "connected_clients").await?.as_deref() == Some("1");
            if is_alone || link.get(SERVERS_IN_USE_KEY.as_bytes()).await?.is_none() {
                return Ok(false);
            }
            if is_final {
                return Ok(true);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn has_other_key_prefix(&self) -> Result<bool, Error> {
        let reads = self
            .servers
            .iter()
            .map(async |(server, _)| server.connect().await?.get(RECORD_KEY.as_bytes()).await);
        let records = try_join_all(reads).await?;

        let mut prefixes = records.iter().flatten().flat_map(|record| listed_key_prefixes(record));
        Ok(prefixes.any(|prefix| *prefix != *self.key_prefix))
    }

    async fn delete_keys(&self, server: &NodeLocation, fixed: &[String]) -> Result<(), Error> {
        let mut link = server.connect().await?;
        let is_counter = self.counter.as_ref().is_some_and(|counter| counter.url == server.url);
        if !is_counter {
            let mut keys = self.find_locks(&mut link).await?;
            keys.extend(self.find_notes(&mut link).await?);
            link.delete(&keys).await?;
        }
        link.expire(fixed).await
    }

    /// Returns the keys of the locks that remain, and of the metadata that can remain.
    async fn find_locks(&self, link: &mut RedisAdminClient) -> Result<Vec<String>, Error> {
        let mut keys = Vec::new();
        let mut leases = self.log.leases();
        for (key, value) in link.get_existing(&self.log.keys(&self.key_prefix, "")).await? {
            keys.push(key);
            leases.push(lease_id(value.as_bytes()));
        }

        for lease in leases {
            keys.push(format!("redlockd:about:{lease}"));
            keys.push(format!("redlockd:about:{lease}:renewed"));
            keys.push(format!("redlockd:about:{lease}:reserved"));
        }
        Ok(keys)
    }

    /// Returns the keys of the turn requests and wait queue reports, with those that list them.
    async fn find_notes(&self, link: &mut RedisAdminClient) -> Result<Vec<String>, Error> {
        let mut indexes = self.log.keys(&format!("{TURN_INDEX_PREFIX}{}", self.key_prefix), "");
        indexes.push(WAIT_REPORTS_KEY.to_owned());

        let mut keys = Vec::new();
        for (index, notes) in link.get_existing(&indexes).await? {
            keys.push(index);
            keys.extend(notes.lines().map(str::to_owned));
        }
        Ok(keys)
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        if let Err(error) = block_on(self.run()) {
            output::note(&format!(
                "Cannot remove the load test's keys: {error}. If no proxy uses these Redis \
                 servers, delete their redlockd:* keys before you deploy redlockd on them."
            ));
        }
    }
}

/// Returns `server` with the keys of a fixed name that it lacks. Fails if a deployment uses it.
async fn find_unused_keys(server: NodeLocation) -> Result<(NodeLocation, Vec<String>), Error> {
    let keys = [&DEPLOYMENT_KEYS[..], &OTHER_KEYS].concat();
    let unused = server.connect().await?.missing_keys(&keys).await?;
    if DEPLOYMENT_KEYS.iter().all(|key| unused.iter().any(|unused| unused == key)) {
        return Ok((server, unused));
    }

    Err(format!(
        "{} has the data of another redlockd cluster; use an unused server, or load that \
         cluster's proxies with --server",
        mask_passwords(&server.url)
    )
    .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_documented_key_with_a_fixed_name_is_known() {
        let page = include_str!("../../../docs/design/protocol/storage-format.md");
        let cells = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let is_fixed = |key: &&str| key.starts_with("redlockd:") && *key == key.to_lowercase();
        let keys = Vec::from_iter(cells.filter(is_fixed));

        assert!(keys.contains(&SERVERS_IN_USE_KEY), "{keys:?}");
        for key in keys {
            assert!(DEPLOYMENT_KEYS.contains(&key) || OTHER_KEYS.contains(&key), "{key}");
        }
    }
}
