//! Removes the redlockd cluster that a load test has created on external Redis servers.
//!
//! Its node list, counter and policy would otherwise apply to a later deployment on those servers.

use std::collections::HashSet;
use std::time::Duration;

use redlockd_engine::lease::LockValue;
use tokio::time::Instant;

use super::block_on;
use super::redis_admin::{RedisAdminClient, mask_passwords};
use super::survey::NodeLocation;
use crate::{Error, output};

/// The prefix of all keys that a proxy writes, apart from locks.
const RESERVED_PREFIX: &str = "redlockd:";

/// The prefix of the expiring keys that every running proxy refreshes.
const IN_USE_PREFIX: &[u8] = b"redlockd:in-use:";

/// The prefix of the keys of a fencing counter.
const COUNTER_PREFIX: &[u8] = b"redlockd:fence:";

/// The index of long holds, which a load test never creates.
const HOLD_INDEX_KEY: &[u8] = b"redlockd:holds";

/// The time after which an in-use key must be another proxy's. Its TTL is 10 seconds.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(11);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The length of a lock value that is only a random number, as other lock libraries write it.
const PLAIN_VALUE_LEN: usize = 32;

/// A guard that deletes the keys of the run, unless another proxy has started to use them.
///
/// It must be dropped outside a runtime, after the run's own proxy has stopped.
pub struct Cleanup {
    /// Each server, with the reserved keys and lock keys that it had before the run.
    servers: Vec<(NodeLocation, HashSet<Vec<u8>>)>,
    key_prefix: String,
    /// The prefix of the keys of the run's locks.
    own_prefix: String,
}

/// A server with the keys that have appeared on it since the start of the run.
struct NewKeys {
    link: RedisAdminClient,
    keys: Vec<Vec<u8>>,
}

impl Cleanup {
    /// Records the keys that exist on `locations`. `run_prefix` starts the run's lock names.
    ///
    /// Fails if a deployment uses one of the servers, because its keys would look like the run's.
    pub async fn prepare(
        locations: Vec<NodeLocation>,
        key_prefix: &str,
        run_prefix: &str,
    ) -> Result<Self, Error> {
        let mut servers = Vec::new();
        for location in locations {
            let keys = list_keys(&mut location.connect().await?, key_prefix).await?;
            if keys
                .iter()
                .any(|key| key.starts_with(IN_USE_PREFIX) || key.starts_with(COUNTER_PREFIX))
            {
                let url = mask_passwords(&location.url);
                return Err(format!(
                    "{url} has the data of another redlockd cluster; use an unused server, or load \
                     that cluster's proxies with --server"
                )
                .into());
            }
            servers.push((location, keys));
        }

        // Without its separator, the prefix also covers the trial lock.
        let own_prefix = format!("{key_prefix}{}", run_prefix.trim_end_matches('/'));
        Ok(Self { servers, key_prefix: key_prefix.to_owned(), own_prefix })
    }

    async fn run(&self) -> Result<(), Error> {
        if has_running_proxy(self.new_keys().await?).await? {
            output::note("Another proxy uses the Redis servers, so their redlockd:* keys remain.");
            return Ok(());
        }

        // List the keys again, because that check can take seconds.
        let mut servers = self.new_keys().await?;
        for server in &mut servers {
            if self.has_foreign_lock(server).await {
                output::note("Another proxy has granted locks, so the redlockd:* keys remain.");
                return Ok(());
            }
        }

        for NewKeys { mut link, mut keys } in servers {
            keys.retain(|key| self.belongs_to_run(key));
            link.delete(&keys).await?;
        }
        Ok(())
    }

    async fn new_keys(&self) -> Result<Vec<NewKeys>, Error> {
        let mut servers = Vec::new();
        for (location, before) in &self.servers {
            let mut link = location.connect().await?;
            let now = list_keys(&mut link, &self.key_prefix).await?;
            servers.push(NewKeys { link, keys: now.difference(before).cloned().collect() });
        }
        Ok(servers)
    }

    fn belongs_to_run(&self, key: &[u8]) -> bool {
        key.starts_with(RESERVED_PREFIX.as_bytes()) || key.starts_with(self.own_prefix.as_bytes())
    }

    async fn has_foreign_lock(&self, server: &mut NewKeys) -> bool {
        if server.keys.iter().any(|key| key == HOLD_INDEX_KEY) {
            return true;
        }

        for key in server.keys.iter().filter(|key| !self.belongs_to_run(key)) {
            // A key that is not a string can be a shared lock.
            let Ok(value) = server.link.get(key).await else { return true };
            let value = value.unwrap_or_default();
            if value.len() > PLAIN_VALUE_LEN && LockValue::parse(&value).is_some() {
                return true;
            }
        }
        false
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

async fn list_keys(
    link: &mut RedisAdminClient,
    key_prefix: &str,
) -> Result<HashSet<Vec<u8>>, Error> {
    let mut keys = link.keys(RESERVED_PREFIX).await?;
    keys.extend(link.keys(key_prefix).await?);
    Ok(keys)
}

/// Returns whether a proxy is running. If a server has other clients, this waits for the in-use
/// keys of the run's own proxy to expire.
async fn has_running_proxy(servers: Vec<NewKeys>) -> Result<bool, Error> {
    let deadline = Instant::now() + IN_USE_TIMEOUT;
    let mut has_announced = false;

    for mut server in servers {
        loop {
            let is_final = Instant::now() > deadline;
            if !server.may_be_in_use().await? {
                break;
            }
            if is_final {
                return Ok(true);
            }

            if !has_announced {
                output::note(
                    "Checking that no other proxy uses the Redis servers before cleaning up.",
                );
                has_announced = true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(false)
}

impl NewKeys {
    async fn may_be_in_use(&mut self) -> Result<bool, Error> {
        if self.link.info("clients", "connected_clients").await?.as_deref() == Some("1") {
            return Ok(false);
        }

        for key in self.keys.iter().filter(|key| key.starts_with(IN_USE_PREFIX)) {
            if self.link.time_left_ms(&String::from_utf8_lossy(key)).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
